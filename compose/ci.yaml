# Staging for the tests of your project, which includes this file: docs/how-to/staging.md. It has the servers, HAProxy
# and the command line of staging.yaml, but one node in one container, and no fixed port on the host.

x-primacy: &primacy
  image: primacy:local
  pull_policy: never
  init: true

x-healthcheck: &healthcheck
  interval: 2s
  timeout: 10s
  retries: 30
  start_period: 10m

x-server: &server
  extends: {file: server.yaml, service: server}
  environment:
    MYSQL_INITDB_SKIP_TZINFO: ${MYSQL_INITDB_SKIP_TZINFO-1}  # The time zones are a third of the first start.
  healthcheck: *healthcheck

services:
  mysql1:
    <<: *server
    hostname: mysql1
    volumes: ["mysql1:/var/lib/mysql"]
    configs: [{source: seed, target: /seed}]
  mysql2: {<<: *server, hostname: mysql2, volumes: ["mysql2:/var/lib/mysql"]}
  mysql3: {<<: *server, hostname: mysql3, volumes: ["mysql3:/var/lib/mysql"]}

  node1:
    <<: *primacy
    command: ["python", "-m", "services.ctl.up.node"]
    restart: unless-stopped
    stop_grace_period: 20s
    environment:
      PRIMACY_ALL_NODE: node1
      PRIMACY_ALL_ADDRESS: node1
      PRIMACY_ALL_ALLOW_PLAINTEXT: "true"
      PRIMACY_ALL_MYSQL_READER_USER: primacy_reader
      PRIMACY_ALL_MYSQL_PASSWORD_FILE: /etc/primacy/mysql_password
      PRIMACY_ALL_MYSQL_REPLICATION_USER: repl
      PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE: /etc/primacy/mysql_password
      PRIMACY_CONSENSUS_MEMBERS: '[{"member_id": 1, "name": "node1", "address": "node1", "site": "dc1"}]'
      PRIMACY_CONSENSUS_PROFILE: wan  # No other node could take over, so short timers would only cost processor time.
      PRIMACY_RECOVERY_POLICY: act
    volumes:
      - ./mysql_password:/etc/primacy/mysql_password:ro
      - node1:/var/lib/primacy

  routes:
    extends: {file: tools.yaml, service: routes}
    environment: {PRIMACY_NODES: node1}

  haproxy:
    image: primacy-haproxy:local
    pull_policy: never
    build:
      context: .
      dockerfile: haproxy.Dockerfile
      args:
        PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.15-slim-trixie}
    extends: {file: tools.yaml, service: haproxy}
    restart: unless-stopped
    depends_on: {routes: {condition: service_completed_successfully}}
    ports:
      - 127.0.0.1:${PRIMACY_WRITE_PORT:-}:3306
      - 127.0.0.1:${PRIMACY_READ_PORT:-}:3307

  cli:
    <<: *primacy
    extends: {file: tools.yaml, service: cli}
    build:
      context: ..
      args:
        PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.15-slim-trixie}
    environment: {PRIMACY_NODES: node1}
    volumes: ["cli:/var/lib/primacy"]
    healthcheck: *healthcheck
    depends_on:
      mysql1: {condition: service_healthy}
      mysql2: {condition: service_started}
      mysql3: {condition: service_started}
      node1: {condition: service_started}
      haproxy: {condition: service_started}

volumes:
  cli: {}
  mysql1: {}
  mysql2: {}
  mysql3: {}
  node1: {}
  routes: {}
