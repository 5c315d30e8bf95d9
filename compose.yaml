# Three nodes of five services each, HAProxy and the command line: docs/how-to/deploy.md. `.env` lists the variables,
# and compose/primacy.toml has the settings.
#
# Alone, this file is for servers of your own. It only observes them, and admits only callers with a certificate or a
# token, because every user of the host can reach the containers. By default, `.env` adds compose.topology.yaml, which
# has disposable servers and lifts both limits.

x-service: &service
  image: primacy:local
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 15s

# The services of a node share the network of this container, as they would share a host.
x-host: &host
  <<: *service
  command: ["sleep", "infinity"]
  init: true
  extra_hosts: ["host.docker.internal:host-gateway"]

# `up --wait` fails at the first unhealthy container, so a busy host gets five minutes.
x-healthcheck: &healthcheck
  interval: 30s
  timeout: 30s
  retries: 10
  start_period: 5m

x-tls: &tls
  PRIMACY_ALL_TLS_CERT_FILE: /etc/primacy-tls/own.pem
  PRIMACY_ALL_TLS_KEY_FILE: /etc/primacy-tls/own.pem.key
  PRIMACY_ALL_TLS_CA_FILE: /etc/primacy-tls/ca.pem

x-signed: &signed
  depends_on: {certificates: {condition: service_completed_successfully}}

x-settings: &settings
  <<: *tls
  PRIMACY_ALL_MYSQL_USER: ${PRIMACY_MYSQL_USER:-primacy}
  PRIMACY_ALL_MYSQL_READER_USER: ${PRIMACY_READER_USER:-primacy_reader}
  PRIMACY_DISCOVERY_SEEDS: ${PRIMACY_SEEDS:-[]}
  PRIMACY_DISCOVERY_ALLOW_INSTANCES: ${PRIMACY_ALLOW_INSTANCES:-[]}
  PRIMACY_RECOVERY_POLICY: ${PRIMACY_POLICY:-observe}

x-nodes:
  - &node1
    <<: [*service, *signed]
    network_mode: service:node1
    environment: {<<: *settings, PRIMACY_ALL_NODE: node1, PRIMACY_ALL_ADDRESS: node1}
    configs: [{source: primacy, target: /etc/primacy/primacy.toml}]
  - &node2
    <<: [*service, *signed]
    network_mode: service:node2
    environment: {<<: *settings, PRIMACY_ALL_NODE: node2, PRIMACY_ALL_ADDRESS: node2}
    configs: [{source: primacy, target: /etc/primacy/primacy.toml}]
  - &node3
    <<: [*service, *signed]
    network_mode: service:node3
    environment: {<<: *settings, PRIMACY_ALL_NODE: node3, PRIMACY_ALL_ADDRESS: node3}
    configs: [{source: primacy, target: /etc/primacy/primacy.toml}]

# The checks only connect, and that of the gateway also shows whether the node has a leader. `primacy node health`
# tells more, but 15 starts of Python at once would starve the services on a small host.
x-services:
  - &consensus
    command: ["python", "-m", "services.consensus"]
    healthcheck: {<<: *healthcheck, test: ["CMD", "bash", "-c", ": </dev/tcp/127.0.0.1/14054"]}
  - &discovery
    command: ["python", "-m", "services.discovery"]
    healthcheck: {<<: *healthcheck, test: ["CMD", "bash", "-c", ": </dev/tcp/127.0.0.1/14051"]}
    secrets: [reader_password]
  - &analysis
    command: ["python", "-m", "services.analysis"]
    healthcheck: {<<: *healthcheck, test: ["CMD", "bash", "-c", ": </dev/tcp/127.0.0.1/14052"]}
  - &recovery
    command: ["python", "-m", "services.recovery"]
    healthcheck: {<<: *healthcheck, test: ["CMD", "bash", "-c", ": </dev/tcp/127.0.0.1/14053"]}
    secrets: [mysql_password, reader_password]
  - &gateway
    command: ["python", "-m", "services.gateway"]
    healthcheck:
      <<: *healthcheck
      test:
        - CMD
        - bash
        - -c
        - printf 'GET /health HTTP/1.0\r\nHost:localhost\r\n\r\n' | openssl s_client -quiet 127.0.0.1:14056 2>&1 | grep -q '^HTTP.* 200'

services:
  certificates:
    <<: *service
    command: ["sh", "/etc/primacy/certificates.sh", "/volumes"]
    restart: "no"
    user: root
    network_mode: none
    volumes:
      - ./compose/certificates.sh:/etc/primacy/certificates.sh:ro
      - node1-tls:/volumes/node1
      - node2-tls:/volumes/node2
      - node3-tls:/volumes/node3
      - cli-tls:/volumes/cli
      - haproxy-tls:/volumes/haproxy

  # docker compose exec cli primacy status
  # docker compose exec cli console
  cli:
    <<: [*service, *signed]
    build:
      context: .
      args:
        PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.15-slim-trixie}
    command: ["sleep", "infinity"]
    init: true
    environment:
      <<: *tls
      PRIMACY_NODES: node1,node2,node3
      CONSOLE_URL: https://127.0.0.1:${PRIMACY_PORT_PREFIX:-140}56
    volumes:
      - cli:/var/lib/primacy
      - cli-tls:/etc/primacy-tls:ro
      - ./compose/console.sh:/usr/local/bin/console:ro

  # Routes applications to the cluster with the name `staging`.
  haproxy:
    <<: *signed
    image: primacy-haproxy:local
    pull_policy: never
    build:
      context: compose
      dockerfile: haproxy.Dockerfile
      args:
        PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.15-slim-trixie}
    command: ["haproxy", "-W", "-db", "-f", "/etc/primacy-tls/haproxy.cfg"]
    restart: unless-stopped
    # A new container has another host name and address. Without this, primacy would report the former one as silent.
    environment: {PRIMACY_ROUTER_ID: haproxy}
    volumes: ["haproxy-tls:/etc/primacy-tls:ro"]
    ports:
      - 127.0.0.1:${PRIMACY_WRITE_PORT:-13306}:3306
      - 127.0.0.1:${PRIMACY_READ_PORT:-13307}:3307

  node1:
    <<: *host
    ports:
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}51:14051
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}52:14052
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}53:14053
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}54:14054
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}56:14056
  node1-consensus: {<<: [*node1, *consensus], volumes: ["node1-consensus:/var/lib/primacy", "node1-tls:/etc/primacy-tls:ro"]}
  node1-discovery: {<<: [*node1, *discovery], volumes: ["node1-discovery:/var/lib/primacy", "node1-tls:/etc/primacy-tls:ro"]}
  node1-analysis: {<<: [*node1, *analysis], volumes: ["node1-analysis:/var/lib/primacy", "node1-tls:/etc/primacy-tls:ro"]}
  node1-recovery: {<<: [*node1, *recovery], volumes: ["node1-recovery:/var/lib/primacy", "node1-tls:/etc/primacy-tls:ro"]}
  node1-gateway: {<<: [*node1, *gateway], volumes: ["node1-tls:/etc/primacy-tls:ro"]}

  node2:
    <<: *host
    ports:
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}61:14051
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}62:14052
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}63:14053
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}64:14054
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}66:14056
  node2-consensus: {<<: [*node2, *consensus], volumes: ["node2-consensus:/var/lib/primacy", "node2-tls:/etc/primacy-tls:ro"]}
  node2-discovery: {<<: [*node2, *discovery], volumes: ["node2-discovery:/var/lib/primacy", "node2-tls:/etc/primacy-tls:ro"]}
  node2-analysis: {<<: [*node2, *analysis], volumes: ["node2-analysis:/var/lib/primacy", "node2-tls:/etc/primacy-tls:ro"]}
  node2-recovery: {<<: [*node2, *recovery], volumes: ["node2-recovery:/var/lib/primacy", "node2-tls:/etc/primacy-tls:ro"]}
  node2-gateway: {<<: [*node2, *gateway], volumes: ["node2-tls:/etc/primacy-tls:ro"]}

  node3:
    <<: *host
    ports:
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}71:14051
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}72:14052
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}73:14053
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}74:14054
      - 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}76:14056
  node3-consensus: {<<: [*node3, *consensus], volumes: ["node3-consensus:/var/lib/primacy", "node3-tls:/etc/primacy-tls:ro"]}
  node3-discovery: {<<: [*node3, *discovery], volumes: ["node3-discovery:/var/lib/primacy", "node3-tls:/etc/primacy-tls:ro"]}
  node3-analysis: {<<: [*node3, *analysis], volumes: ["node3-analysis:/var/lib/primacy", "node3-tls:/etc/primacy-tls:ro"]}
  node3-recovery: {<<: [*node3, *recovery], volumes: ["node3-recovery:/var/lib/primacy", "node3-tls:/etc/primacy-tls:ro"]}
  node3-gateway: {<<: [*node3, *gateway], volumes: ["node3-tls:/etc/primacy-tls:ro"]}

configs:
  primacy:
    file: ./compose/primacy.toml

secrets:
  mysql_password:
    file: ${PRIMACY_MYSQL_PASSWORD_FILE:-./compose/mysql_password}
  reader_password:
    file: ${PRIMACY_READER_PASSWORD_FILE:-./compose/mysql_password}

volumes:
  cli: {}
  cli-tls: {}
  haproxy-tls: {}
  node1-consensus: {}
  node1-discovery: {}
  node1-analysis: {}
  node1-recovery: {}
  node1-tls: {}
  node2-consensus: {}
  node2-discovery: {}
  node2-analysis: {}
  node2-recovery: {}
  node2-tls: {}
  node3-consensus: {}
  node3-discovery: {}
  node3-analysis: {}
  node3-recovery: {}
  node3-tls: {}
