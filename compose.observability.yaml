# Metrics, alerts, traces and dashboards beside the staging files:
#   docker compose -f compose.yaml -f compose.topology.yaml -f compose.observability.yaml up --build
# Grafana: http://127.0.0.1:3000, Prometheus: :9090, Alertmanager: :9093, traces: :16686

x-telemetry: &telemetry
  environment:
    OTEL_EXPORTER_OTLP_ENDPOINT: http://collector:4317
    PRIMACY_ALL_METRICS_EXPORTER: otlp_proto_grpc
    PRIMACY_ALL_SPANS_EXPORTER: otlp_proto_grpc
    PRIMACY_ALL_TRACE_URL: "http://127.0.0.1:16686/trace/{trace_id}"

services:
  node1-consensus: *telemetry
  node1-discovery: *telemetry
  node1-analysis: *telemetry
  node1-recovery: *telemetry
  node1-gateway: *telemetry
  node2-consensus: *telemetry
  node2-discovery: *telemetry
  node2-analysis: *telemetry
  node2-recovery: *telemetry
  node2-gateway: *telemetry
  node3-consensus: *telemetry
  node3-discovery: *telemetry
  node3-analysis: *telemetry
  node3-recovery: *telemetry
  node3-gateway: *telemetry

  collector:
    image: otel/opentelemetry-collector:0.141.0
    command: ["--config=/etc/collector.yaml"]
    volumes: ["./compose/observability/collector.yaml:/etc/collector.yaml:ro"]
  traces:
    image: jaegertracing/all-in-one:1.76.0
    ports: ["127.0.0.1:16686:16686"]
  prometheus:
    image: prom/prometheus:v3.8.0
    volumes:
      - ./compose/observability/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./compose/observability/alerts.yaml:/etc/prometheus/alerts.yaml:ro
      - ./docs:/docs:ro
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --web.external-url=http://127.0.0.1:9090
      - --web.user-assets=/docs  # Alerts link to alerts.md.
    ports: ["127.0.0.1:9090:9090"]
  alertmanager:
    image: prom/alertmanager:v0.29.0
    volumes: ["./compose/observability/alertmanager.yml:/etc/alertmanager/alertmanager.yml:ro"]
    ports: ["127.0.0.1:9093:9093"]
  grafana:
    image: grafana/grafana:12.3.0
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
    volumes:
      - ./compose/observability/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./compose/observability/grafana/dashboards:/var/lib/grafana/dashboards:ro
    ports: ["127.0.0.1:3000:3000"]
