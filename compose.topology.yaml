# A primary and two replicas for the nodes of compose.yaml to manage: docs/how-to/deploy.md. The accounts are for staging only.
# With these servers the nodes act, have no TLS, and let every user of the host do everything.

x-server: &server
  extends: {file: compose/server.yaml, service: server}

x-open: &open
  PRIMACY_ALL_ALLOW_PLAINTEXT: "true"
  # Without a value, a variable is not set.
  PRIMACY_ALL_TLS_CERT_FILE:
  PRIMACY_ALL_TLS_KEY_FILE:
  PRIMACY_ALL_TLS_CA_FILE:

x-service: &service
  environment: *open

x-recovery: &recovery
  environment:
    <<: *open
    PRIMACY_RECOVERY_POLICY: ${PRIMACY_POLICY:-act}
    PRIMACY_ALL_MYSQL_REPLICATION_USER: repl
    PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE: /run/secrets/mysql_password

x-gateway: &gateway
  environment: *open
  healthcheck:
    test:
      - CMD
      - bash
      - -c
      - exec 3<>/dev/tcp/127.0.0.1/14056 && printf 'GET /health HTTP/1.0\r\nHost:localhost\r\n\r\n' >&3 && grep -q '^HTTP.* 200' <&3

x-discovery: &discovery
  environment:
    <<: *open
    PRIMACY_DISCOVERY_SEEDS: mysql1:3306,mysql2:3306,mysql3:3306
  depends_on:
    mysql1: {condition: service_healthy}
    mysql2: {condition: service_healthy}
    mysql3: {condition: service_healthy}

services:
  node1-consensus: *service
  node1-discovery: *discovery
  node1-analysis: *service
  node1-recovery: *recovery
  node1-gateway: *gateway
  node2-consensus: *service
  node2-discovery: *discovery
  node2-analysis: *service
  node2-recovery: *recovery
  node2-gateway: *gateway
  node3-consensus: *service
  node3-discovery: *discovery
  node3-analysis: *service
  node3-recovery: *recovery
  node3-gateway: *gateway

  routes:
    extends: {file: compose/tools.yaml, service: routes}
    environment: {PRIMACY_NODES: "node1,node2,node3"}

  haproxy:
    extends: {file: compose/tools.yaml, service: haproxy}
    depends_on: {routes: {condition: service_completed_successfully}}

  cli:
    extends: {file: compose/tools.yaml, service: cli}
    environment:
      <<: *open
      CONSOLE_URL: http://127.0.0.1:${PRIMACY_PORT_PREFIX:-140}56
    # With all of them, `docker compose up app` starts the whole staging for an application that depends on `cli`.
    depends_on:
      haproxy: {condition: service_started}
      node1-consensus: {condition: service_started}
      node1-discovery: {condition: service_started}
      node1-analysis: {condition: service_started}
      node1-recovery: {condition: service_started}
      node1-gateway: {condition: service_started}
      node2-consensus: {condition: service_started}
      node2-discovery: {condition: service_started}
      node2-analysis: {condition: service_started}
      node2-recovery: {condition: service_started}
      node2-gateway: {condition: service_started}
      node3-consensus: {condition: service_started}
      node3-discovery: {condition: service_started}
      node3-analysis: {condition: service_started}
      node3-recovery: {condition: service_started}
      node3-gateway: {condition: service_started}

  mysql1:
    <<: *server
    hostname: mysql1
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}81:3306"]
    volumes: ["mysql1:/var/lib/mysql"]
    configs: [{source: tutorial, target: /seed}]

  mysql2:
    <<: *server
    hostname: mysql2
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}82:3306"]
    volumes: ["mysql2:/var/lib/mysql"]

  mysql3:
    <<: *server
    hostname: mysql3
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}83:3306"]
    volumes: ["mysql3:/var/lib/mysql"]

configs:
  tutorial: {file: ./compose/tutorial}

# The passwords of your own servers never reach these open nodes, whatever `.env` says.
secrets:
  mysql_password: {file: ./compose/mysql_password}
  reader_password: {file: ./compose/mysql_password}

volumes:
  mysql1: {}
  mysql2: {}
  mysql3: {}
  routes: {}
