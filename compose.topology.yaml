# A primary and two replicas for the nodes of compose.yaml to manage: docs/how-to/deploy.md. The accounts are for staging only.
# With these servers the nodes act, have no TLS, and let every user of the host do everything.

x-mysqld: &mysqld
  image: ${MYSQL_IMAGE:-mysql:9.7}
  restart: unless-stopped  # A server shuts down after a rebuild. `docker compose kill` does not restart it.
  networks: [primacy]
  environment:
    MYSQL_ROOT_PASSWORD: staging-only
    MYSQL_ROOT_HOST: "%"
  stop_grace_period: 30s
  healthcheck:
    test: ["CMD-SHELL", "mysql -h 127.0.0.1 -uroot -pstaging-only -e 'SELECT 1' >/dev/null 2>&1"]
    interval: 15s
    timeout: 10s
    retries: 30
    start_period: 10m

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

  haproxy:
    command: ["haproxy", "-W", "-db", "-f", "/etc/primacy/haproxy.cfg"]
    volumes:
      - ./compose/haproxy.cfg:/etc/primacy/haproxy.cfg:ro
      - ./services/ctl/views/primacy.lua:/etc/primacy/primacy.lua:ro

  # It is healthy once the cluster is, so `docker compose up --wait` returns when an application can write.
  cli:
    command: ["sh", "/etc/primacy/setup.sh"]
    environment:
      <<: *open
      CONSOLE_URL: http://127.0.0.1:${PRIMACY_PORT_PREFIX:-140}56
    volumes: ["./compose/setup.sh:/etc/primacy/setup.sh:ro"]
    depends_on:
      node1-discovery: {condition: service_healthy}
    healthcheck:
      test: ["CMD", "test", "-e", "/tmp/ready"]
      interval: 5s
      start_period: 10m

  mysql1:
    <<: *mysqld
    hostname: mysql1
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}81:3306"]
    command: >-
      mysqld --server-id=1 --report-host=mysql1 --report-port=3306 --read-only=ON --skip-name-resolve --log-bin=binlog
      --gtid-mode=ON --enforce-gtid-consistency=ON --log-replica-updates=ON --relay-log-recovery=ON --replica-net-timeout=4
    volumes:
      - ./compose/mysql/server.sql:/docker-entrypoint-initdb.d/1-server.sql:ro
      - mysql1:/var/lib/mysql

  mysql2:
    <<: *mysqld
    hostname: mysql2
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}82:3306"]
    command: >-
      mysqld --server-id=2 --report-host=mysql2 --report-port=3306 --read-only=ON --skip-name-resolve --log-bin=binlog
      --gtid-mode=ON --enforce-gtid-consistency=ON --log-replica-updates=ON --relay-log-recovery=ON --replica-net-timeout=4
    volumes:
      - ./compose/mysql/server.sql:/docker-entrypoint-initdb.d/1-server.sql:ro
      - ./compose/mysql/replica.sql:/docker-entrypoint-initdb.d/2-replica.sql:ro
      - mysql2:/var/lib/mysql

  mysql3:
    <<: *mysqld
    hostname: mysql3
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}83:3306"]
    command: >-
      mysqld --server-id=3 --report-host=mysql3 --report-port=3306 --read-only=ON --skip-name-resolve --log-bin=binlog
      --gtid-mode=ON --enforce-gtid-consistency=ON --log-replica-updates=ON --relay-log-recovery=ON --replica-net-timeout=4
    volumes:
      - ./compose/mysql/server.sql:/docker-entrypoint-initdb.d/1-server.sql:ro
      - ./compose/mysql/replica.sql:/docker-entrypoint-initdb.d/2-replica.sql:ro
      - mysql3:/var/lib/mysql

# The passwords of your own servers never reach these open nodes, whatever `.env` says.
secrets:
  mysql_password: {file: ./compose/mysql_password}
  reader_password: {file: ./compose/mysql_password}

volumes:
  mysql1: {}
  mysql2: {}
  mysql3: {}
