# Three nodes of five services each, HAProxy and the command line, for staging: docs/tutorials/staging.md. There is no TLS, and
# ports are published on loopback only. `.env` lists the variables, and adds the MySQL servers of compose.topology.yaml.

x-service: &service
  image: primacy:local
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 15s
  extra_hosts: ["host.docker.internal:host-gateway"]

# Each check starts Python. `up --wait` fails at the first unhealthy container, so a busy host gets five minutes.
x-healthcheck: &healthcheck
  interval: 30s
  timeout: 30s
  retries: 10
  start_period: 5m

x-consensus: &consensus
  <<: *service
  command: ["python", "-m", "services.consensus"]
  healthcheck: {<<: *healthcheck, test: ["CMD", "primacy", "health", "127.0.0.1:14054"]}
x-consensus-settings: &consensus-settings
  PRIMACY_CONSENSUS_LISTEN: 0.0.0.0:14054
  PRIMACY_CONSENSUS_ALLOW_PLAINTEXT: "true"
  PRIMACY_CONSENSUS_RAFT_LISTEN: 0.0.0.0:14055
  PRIMACY_CONSENSUS_PROFILE: wan  # On a busy host, the default timers cause needless elections.
  PRIMACY_CONSENSUS_STORE_URL: sqlite:////var/lib/primacy/consensus.db
  PRIMACY_CONSENSUS_MEMBERS: >-
    [{"member_id": 1, "name": "node1", "site": "dc1", "api_endpoint": "node1-consensus:14054",
    "raft_endpoint": "node1-consensus:14055", "recovery_endpoint": "node1-recovery:14053"},
    {"member_id": 2, "name": "node2", "site": "dc2", "api_endpoint": "node2-consensus:14054",
    "raft_endpoint": "node2-consensus:14055", "recovery_endpoint": "node2-recovery:14053"},
    {"member_id": 3, "name": "node3", "site": "dc3", "api_endpoint": "node3-consensus:14054",
    "raft_endpoint": "node3-consensus:14055", "recovery_endpoint": "node3-recovery:14053"}]

x-discovery: &discovery
  <<: *service
  command: ["python", "-m", "services.discovery"]
  healthcheck: {<<: *healthcheck, test: ["CMD", "primacy", "health", "127.0.0.1:14051"]}
  secrets: [reader_password]
x-discovery-settings: &discovery-settings
  PRIMACY_DISCOVERY_LISTEN: 0.0.0.0:14051
  PRIMACY_DISCOVERY_ALLOW_PLAINTEXT: "true"
  PRIMACY_DISCOVERY_STORE_URL: sqlite:////var/lib/primacy/discovery.db
  PRIMACY_DISCOVERY_MYSQL_READER_USER: ${PRIMACY_READER_USER:-primacy_reader}
  PRIMACY_DISCOVERY_MYSQL_PASSWORD_FILE: /run/secrets/reader_password
  PRIMACY_DISCOVERY_MYSQL_USER: ${PRIMACY_MYSQL_USER:-primacy}
  PRIMACY_DISCOVERY_SEEDS: ${PRIMACY_SEEDS:-[]}
  PRIMACY_DISCOVERY_ALLOW_INSTANCES: ${PRIMACY_ALLOW_INSTANCES:-[]}

x-analysis: &analysis
  <<: *service
  command: ["python", "-m", "services.analysis"]
  healthcheck: {<<: *healthcheck, test: ["CMD", "primacy", "health", "127.0.0.1:14052"]}
x-analysis-settings: &analysis-settings
  PRIMACY_ANALYSIS_LISTEN: 0.0.0.0:14052
  PRIMACY_ANALYSIS_ALLOW_PLAINTEXT: "true"
  PRIMACY_ANALYSIS_STORE_URL: sqlite:////var/lib/primacy/analysis.db

x-recovery: &recovery
  <<: *service
  command: ["python", "-m", "services.recovery"]
  healthcheck: {<<: *healthcheck, test: ["CMD", "primacy", "health", "127.0.0.1:14053"]}
  secrets: [mysql_password]
x-recovery-settings: &recovery-settings
  PRIMACY_RECOVERY_LISTEN: 0.0.0.0:14053
  PRIMACY_RECOVERY_ALLOW_PLAINTEXT: "true"
  PRIMACY_RECOVERY_MYSQL_USER: ${PRIMACY_MYSQL_USER:-primacy}
  PRIMACY_RECOVERY_MYSQL_PASSWORD_FILE: /run/secrets/mysql_password
  PRIMACY_RECOVERY_POLICY: ${PRIMACY_POLICY:-act}

x-gateway: &gateway
  <<: *service
  command: ["python", "-m", "services.gateway"]
  healthcheck: {<<: *healthcheck, test: ["CMD", "primacy", "health", "127.0.0.1:14056"]}
x-gateway-settings: &gateway-settings
  PRIMACY_GATEWAY_LISTEN: 0.0.0.0:14056
  PRIMACY_GATEWAY_ALLOW_PLAINTEXT: "true"

# The five containers of a node share its name. The command line takes it for one host, and finds each service at the
# address that accepts connections on its port.
x-networks:
  - &node1 {primacy: {aliases: [node1]}}
  - &node2 {primacy: {aliases: [node2]}}
  - &node3 {primacy: {aliases: [node3]}}

services:
  # docker compose exec cli primacy status
  cli:
    <<: *service
    build:
      context: .
      args:
        PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.11-slim-bookworm}
    command: ["sleep", "infinity"]
    init: true
    environment:
      PRIMACY_NODES: node1,node2,node3
    networks: [primacy]
    volumes: ["cli:/var/lib/primacy"]

  # Routes applications to the cluster with the name `staging`.
  haproxy:
    image: primacy-haproxy:local
    pull_policy: never
    build:
      context: compose
      dockerfile: haproxy.Dockerfile
      args:
        PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.11-slim-bookworm}
    command: ["haproxy", "-W", "-db", "-f", "/etc/primacy/haproxy.cfg"]
    restart: unless-stopped
    networks: [primacy]
    volumes:
      - ./compose/haproxy.cfg:/etc/primacy/haproxy.cfg:ro
      - ./services/ctl/views/primacy.lua:/etc/primacy/primacy.lua:ro
    ports:
      - 127.0.0.1:${PRIMACY_WRITE_PORT:-13306}:3306
      - 127.0.0.1:${PRIMACY_READ_PORT:-13307}:3307

  node1-consensus:
    <<: *consensus
    environment:
      <<: *consensus-settings
      PRIMACY_CONSENSUS_NODE: node1
      PRIMACY_CONSENSUS_DISCOVERY_ENDPOINT: node1-discovery:14051
    networks: *node1
    volumes: ["node1-consensus:/var/lib/primacy"]
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}54:14054"]
  node1-discovery:
    <<: *discovery
    environment:
      <<: *discovery-settings
      PRIMACY_DISCOVERY_NODE: node1
      PRIMACY_DISCOVERY_CONSENSUS_ENDPOINT: node1-consensus:14054
      PRIMACY_DISCOVERY_PEERS: node2-discovery:14051,node3-discovery:14051
    networks: *node1
    volumes: ["node1-discovery:/var/lib/primacy"]
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}51:14051"]
  node1-analysis:
    <<: *analysis
    environment:
      <<: *analysis-settings
      PRIMACY_ANALYSIS_NODE: node1
      PRIMACY_ANALYSIS_DISCOVERY_ENDPOINT: node1-discovery:14051
      PRIMACY_ANALYSIS_CONSENSUS_ENDPOINT: node1-consensus:14054
      PRIMACY_ANALYSIS_PEERS: node2-analysis:14052,node3-analysis:14052
    networks: *node1
    volumes: ["node1-analysis:/var/lib/primacy"]
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}52:14052"]
  node1-recovery:
    <<: *recovery
    environment:
      <<: *recovery-settings
      PRIMACY_RECOVERY_NODE: node1
      PRIMACY_RECOVERY_DISCOVERY_ENDPOINT: node1-discovery:14051
      PRIMACY_RECOVERY_ANALYSIS_ENDPOINT: node1-analysis:14052
      PRIMACY_RECOVERY_CONSENSUS_ENDPOINT: node1-consensus:14054
      PRIMACY_RECOVERY_GATEWAY_ENDPOINT: node1-gateway:14056
    networks: *node1
    volumes: ["node1-recovery:/var/lib/primacy"]
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}53:14053"]
  node1-gateway:
    <<: *gateway
    environment:
      <<: *gateway-settings
      PRIMACY_GATEWAY_NODE: node1
      PRIMACY_GATEWAY_DISCOVERY_ENDPOINT: node1-discovery:14051
      PRIMACY_GATEWAY_ANALYSIS_ENDPOINT: node1-analysis:14052
      PRIMACY_GATEWAY_RECOVERY_ENDPOINT: node1-recovery:14053
      PRIMACY_GATEWAY_CONSENSUS_ENDPOINT: node1-consensus:14054
      PRIMACY_GATEWAY_PEERS: 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}66,127.0.0.1:${PRIMACY_PORT_PREFIX:-140}76
    networks: *node1
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}56:14056"]

  node2-consensus:
    <<: *consensus
    environment:
      <<: *consensus-settings
      PRIMACY_CONSENSUS_NODE: node2
      PRIMACY_CONSENSUS_DISCOVERY_ENDPOINT: node2-discovery:14051
    networks: *node2
    volumes: ["node2-consensus:/var/lib/primacy"]
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}64:14054"]
  node2-discovery:
    <<: *discovery
    environment:
      <<: *discovery-settings
      PRIMACY_DISCOVERY_NODE: node2
      PRIMACY_DISCOVERY_CONSENSUS_ENDPOINT: node2-consensus:14054
      PRIMACY_DISCOVERY_PEERS: node1-discovery:14051,node3-discovery:14051
    networks: *node2
    volumes: ["node2-discovery:/var/lib/primacy"]
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}61:14051"]
  node2-analysis:
    <<: *analysis
    environment:
      <<: *analysis-settings
      PRIMACY_ANALYSIS_NODE: node2
      PRIMACY_ANALYSIS_DISCOVERY_ENDPOINT: node2-discovery:14051
      PRIMACY_ANALYSIS_CONSENSUS_ENDPOINT: node2-consensus:14054
      PRIMACY_ANALYSIS_PEERS: node1-analysis:14052,node3-analysis:14052
    networks: *node2
    volumes: ["node2-analysis:/var/lib/primacy"]
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}62:14052"]
  node2-recovery:
    <<: *recovery
    environment:
      <<: *recovery-settings
      PRIMACY_RECOVERY_NODE: node2
      PRIMACY_RECOVERY_DISCOVERY_ENDPOINT: node2-discovery:14051
      PRIMACY_RECOVERY_ANALYSIS_ENDPOINT: node2-analysis:14052
      PRIMACY_RECOVERY_CONSENSUS_ENDPOINT: node2-consensus:14054
      PRIMACY_RECOVERY_GATEWAY_ENDPOINT: node2-gateway:14056
    networks: *node2
    volumes: ["node2-recovery:/var/lib/primacy"]
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}63:14053"]
  node2-gateway:
    <<: *gateway
    environment:
      <<: *gateway-settings
      PRIMACY_GATEWAY_NODE: node2
      PRIMACY_GATEWAY_DISCOVERY_ENDPOINT: node2-discovery:14051
      PRIMACY_GATEWAY_ANALYSIS_ENDPOINT: node2-analysis:14052
      PRIMACY_GATEWAY_RECOVERY_ENDPOINT: node2-recovery:14053
      PRIMACY_GATEWAY_CONSENSUS_ENDPOINT: node2-consensus:14054
      PRIMACY_GATEWAY_PEERS: 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}56,127.0.0.1:${PRIMACY_PORT_PREFIX:-140}76
    networks: *node2
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}66:14056"]

  node3-consensus:
    <<: *consensus
    environment:
      <<: *consensus-settings
      PRIMACY_CONSENSUS_NODE: node3
      PRIMACY_CONSENSUS_DISCOVERY_ENDPOINT: node3-discovery:14051
    networks: *node3
    volumes: ["node3-consensus:/var/lib/primacy"]
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}74:14054"]
  node3-discovery:
    <<: *discovery
    environment:
      <<: *discovery-settings
      PRIMACY_DISCOVERY_NODE: node3
      PRIMACY_DISCOVERY_CONSENSUS_ENDPOINT: node3-consensus:14054
      PRIMACY_DISCOVERY_PEERS: node1-discovery:14051,node2-discovery:14051
    networks: *node3
    volumes: ["node3-discovery:/var/lib/primacy"]
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}71:14051"]
  node3-analysis:
    <<: *analysis
    environment:
      <<: *analysis-settings
      PRIMACY_ANALYSIS_NODE: node3
      PRIMACY_ANALYSIS_DISCOVERY_ENDPOINT: node3-discovery:14051
      PRIMACY_ANALYSIS_CONSENSUS_ENDPOINT: node3-consensus:14054
      PRIMACY_ANALYSIS_PEERS: node1-analysis:14052,node2-analysis:14052
    networks: *node3
    volumes: ["node3-analysis:/var/lib/primacy"]
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}72:14052"]
  node3-recovery:
    <<: *recovery
    environment:
      <<: *recovery-settings
      PRIMACY_RECOVERY_NODE: node3
      PRIMACY_RECOVERY_DISCOVERY_ENDPOINT: node3-discovery:14051
      PRIMACY_RECOVERY_ANALYSIS_ENDPOINT: node3-analysis:14052
      PRIMACY_RECOVERY_CONSENSUS_ENDPOINT: node3-consensus:14054
      PRIMACY_RECOVERY_GATEWAY_ENDPOINT: node3-gateway:14056
    networks: *node3
    volumes: ["node3-recovery:/var/lib/primacy"]
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}73:14053"]
  node3-gateway:
    <<: *gateway
    environment:
      <<: *gateway-settings
      PRIMACY_GATEWAY_NODE: node3
      PRIMACY_GATEWAY_DISCOVERY_ENDPOINT: node3-discovery:14051
      PRIMACY_GATEWAY_ANALYSIS_ENDPOINT: node3-analysis:14052
      PRIMACY_GATEWAY_RECOVERY_ENDPOINT: node3-recovery:14053
      PRIMACY_GATEWAY_CONSENSUS_ENDPOINT: node3-consensus:14054
      PRIMACY_GATEWAY_PEERS: 127.0.0.1:${PRIMACY_PORT_PREFIX:-140}56,127.0.0.1:${PRIMACY_PORT_PREFIX:-140}66
    networks: *node3
    ports: ["127.0.0.1:${PRIMACY_PORT_PREFIX:-140}76:14056"]

secrets:
  mysql_password:
    file: ${PRIMACY_MYSQL_PASSWORD_FILE:-./compose/mysql_password}
  reader_password:
    file: ${PRIMACY_READER_PASSWORD_FILE:-./compose/mysql_password}

networks:
  primacy: {}

volumes:
  cli: {}
  node1-consensus: {}
  node1-discovery: {}
  node1-analysis: {}
  node1-recovery: {}
  node2-consensus: {}
  node2-discovery: {}
  node2-analysis: {}
  node2-recovery: {}
  node3-consensus: {}
  node3-discovery: {}
  node3-analysis: {}
  node3-recovery: {}
