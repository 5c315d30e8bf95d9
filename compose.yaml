# Three nodes of five services each, for staging: plain text inside the Compose network, one published API per service of
# each node on loopback. With compose.topology.yaml they get a primary and two replicas to manage:
#   docker compose -f compose.yaml -f compose.topology.yaml up --build
#
# PYTHON_IMAGE   base image of the services (default python:3.11-slim-bookworm)
# PRIMACY_SEEDS, PRIMACY_ALLOW_INSTANCES   your servers, and networks whose replicas are accepted, as JSON lists

version: "3.8"

x-service: &service
  image: primacy:local
  restart: unless-stopped
  networks: [primacy]
  stop_grace_period: 15s

secrets:
  mysql_password:
    file: ./compose/mysql_password

networks:
  primacy: {}

x-members: &members >-
  [{"member_id":1,"name":"node1","raft_endpoint":"node1-consensus:14055","api_endpoint":"node1-consensus:14054","recovery_endpoint":"node1-recovery:14053","site":"dc1"},{"member_id":2,"name":"node2","raft_endpoint":"node2-consensus:14055","api_endpoint":"node2-consensus:14054","recovery_endpoint":"node2-recovery:14053","site":"dc2"},{"member_id":3,"name":"node3","raft_endpoint":"node3-consensus:14055","api_endpoint":"node3-consensus:14054","recovery_endpoint":"node3-recovery:14053","site":"dc3"}]

services:
  node1-consensus:
    <<: *service
    build:
      context: .
      args:
        PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.11-slim-bookworm}
    command: ["python", "-m", "services.consensus"]
    environment:
      PRIMACY_CONSENSUS_NODE: node1
      PRIMACY_CONSENSUS_DISCOVERY_ENDPOINT: node1-discovery:14051
      PRIMACY_CONSENSUS_LISTEN: 0.0.0.0:14054
      PRIMACY_CONSENSUS_ALLOW_PLAINTEXT: "true"
      PRIMACY_CONSENSUS_RAFT_LISTEN: 0.0.0.0:14055
      PRIMACY_CONSENSUS_STORE_URL: sqlite:////var/lib/primacy/consensus.db
      PRIMACY_CONSENSUS_MEMBERS: *members
    volumes:
      - node1-consensus:/var/lib/primacy
    ports:
      - "127.0.0.1:14054:14054"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14054"]
      interval: 15s
      timeout: 5s
      retries: 4
  node1-discovery:
    <<: *service
    command: ["python", "-m", "services.discovery"]
    environment:
      PRIMACY_DISCOVERY_NODE: node1
      PRIMACY_DISCOVERY_LISTEN: 0.0.0.0:14051
      PRIMACY_DISCOVERY_ALLOW_PLAINTEXT: "true"
      PRIMACY_DISCOVERY_MYSQL_USER: primacy_reader
      PRIMACY_DISCOVERY_RECOVERY_MYSQL_USER: primacy
      PRIMACY_DISCOVERY_MYSQL_PASSWORD_FILE: /run/secrets/mysql_password
      PRIMACY_DISCOVERY_STORE_URL: sqlite:////var/lib/primacy/discovery.db
      PRIMACY_DISCOVERY_CONSENSUS_ENDPOINT: node1-consensus:14054
      PRIMACY_DISCOVERY_PEERS: '["node2-discovery:14051", "node3-discovery:14051"]'
      PRIMACY_DISCOVERY_SEEDS: ${PRIMACY_SEEDS:-[]}
      PRIMACY_DISCOVERY_ALLOW_INSTANCES: ${PRIMACY_ALLOW_INSTANCES:-[]}
    secrets: [mysql_password]
    volumes:
      - node1-discovery:/var/lib/primacy
    ports:
      - "127.0.0.1:14051:14051"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14051"]
      interval: 15s
      timeout: 5s
      retries: 4
  node1-analysis:
    <<: *service
    command: ["python", "-m", "services.analysis"]
    environment:
      PRIMACY_ANALYSIS_NODE: node1
      PRIMACY_ANALYSIS_LISTEN: 0.0.0.0:14052
      PRIMACY_ANALYSIS_ALLOW_PLAINTEXT: "true"
      PRIMACY_ANALYSIS_DISCOVERY_ENDPOINT: node1-discovery:14051
      PRIMACY_ANALYSIS_CONSENSUS_ENDPOINT: node1-consensus:14054
      PRIMACY_ANALYSIS_STORE_URL: sqlite:////var/lib/primacy/analysis.db
      PRIMACY_ANALYSIS_PEERS: '["node2-analysis:14052", "node3-analysis:14052"]'
    volumes:
      - node1-analysis:/var/lib/primacy
    ports:
      - "127.0.0.1:14052:14052"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14052"]
      interval: 15s
      timeout: 5s
      retries: 4
  node1-recovery:
    <<: *service
    command: ["python", "-m", "services.recovery"]
    environment:
      PRIMACY_RECOVERY_NODE: node1
      PRIMACY_RECOVERY_LISTEN: 0.0.0.0:14053
      PRIMACY_RECOVERY_ALLOW_PLAINTEXT: "true"
      PRIMACY_RECOVERY_DISCOVERY_ENDPOINT: node1-discovery:14051
      PRIMACY_RECOVERY_ANALYSIS_ENDPOINT: node1-analysis:14052
      PRIMACY_RECOVERY_CONSENSUS_ENDPOINT: node1-consensus:14054
      PRIMACY_RECOVERY_GATEWAY_ENDPOINT: node1-gateway:14056
      PRIMACY_RECOVERY_MYSQL_USER: primacy
      PRIMACY_RECOVERY_MYSQL_PASSWORD_FILE: /run/secrets/mysql_password
    secrets: [mysql_password]
    volumes:
      - node1-recovery:/var/lib/primacy
    ports:
      - "127.0.0.1:14053:14053"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14053"]
      interval: 15s
      timeout: 5s
      retries: 4
  node1-gateway:
    <<: *service
    command: ["python", "-m", "services.gateway"]
    environment:
      PRIMACY_GATEWAY_NODE: node1
      PRIMACY_GATEWAY_LISTEN: 0.0.0.0:14056
      PRIMACY_GATEWAY_ALLOW_PLAINTEXT: "true"
      PRIMACY_GATEWAY_DISCOVERY_ENDPOINT: node1-discovery:14051
      PRIMACY_GATEWAY_ANALYSIS_ENDPOINT: node1-analysis:14052
      PRIMACY_GATEWAY_RECOVERY_ENDPOINT: node1-recovery:14053
      PRIMACY_GATEWAY_CONSENSUS_ENDPOINT: node1-consensus:14054
      PRIMACY_GATEWAY_PEERS: '["127.0.0.1:14066", "127.0.0.1:14076"]'
    ports:
      - "127.0.0.1:14056:14056"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14056"]
      interval: 15s
      timeout: 5s
      retries: 4

  node2-consensus:
    <<: *service
    command: ["python", "-m", "services.consensus"]
    environment:
      PRIMACY_CONSENSUS_NODE: node2
      PRIMACY_CONSENSUS_DISCOVERY_ENDPOINT: node2-discovery:14051
      PRIMACY_CONSENSUS_LISTEN: 0.0.0.0:14054
      PRIMACY_CONSENSUS_ALLOW_PLAINTEXT: "true"
      PRIMACY_CONSENSUS_RAFT_LISTEN: 0.0.0.0:14055
      PRIMACY_CONSENSUS_STORE_URL: sqlite:////var/lib/primacy/consensus.db
      PRIMACY_CONSENSUS_MEMBERS: *members
    volumes:
      - node2-consensus:/var/lib/primacy
    ports:
      - "127.0.0.1:14064:14054"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14054"]
      interval: 15s
      timeout: 5s
      retries: 4
  node2-discovery:
    <<: *service
    command: ["python", "-m", "services.discovery"]
    environment:
      PRIMACY_DISCOVERY_NODE: node2
      PRIMACY_DISCOVERY_LISTEN: 0.0.0.0:14051
      PRIMACY_DISCOVERY_ALLOW_PLAINTEXT: "true"
      PRIMACY_DISCOVERY_MYSQL_USER: primacy_reader
      PRIMACY_DISCOVERY_RECOVERY_MYSQL_USER: primacy
      PRIMACY_DISCOVERY_MYSQL_PASSWORD_FILE: /run/secrets/mysql_password
      PRIMACY_DISCOVERY_STORE_URL: sqlite:////var/lib/primacy/discovery.db
      PRIMACY_DISCOVERY_CONSENSUS_ENDPOINT: node2-consensus:14054
      PRIMACY_DISCOVERY_PEERS: '["node1-discovery:14051", "node3-discovery:14051"]'
      PRIMACY_DISCOVERY_SEEDS: ${PRIMACY_SEEDS:-[]}
      PRIMACY_DISCOVERY_ALLOW_INSTANCES: ${PRIMACY_ALLOW_INSTANCES:-[]}
    secrets: [mysql_password]
    volumes:
      - node2-discovery:/var/lib/primacy
    ports:
      - "127.0.0.1:14061:14051"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14051"]
      interval: 15s
      timeout: 5s
      retries: 4
  node2-analysis:
    <<: *service
    command: ["python", "-m", "services.analysis"]
    environment:
      PRIMACY_ANALYSIS_NODE: node2
      PRIMACY_ANALYSIS_LISTEN: 0.0.0.0:14052
      PRIMACY_ANALYSIS_ALLOW_PLAINTEXT: "true"
      PRIMACY_ANALYSIS_DISCOVERY_ENDPOINT: node2-discovery:14051
      PRIMACY_ANALYSIS_CONSENSUS_ENDPOINT: node2-consensus:14054
      PRIMACY_ANALYSIS_STORE_URL: sqlite:////var/lib/primacy/analysis.db
      PRIMACY_ANALYSIS_PEERS: '["node1-analysis:14052", "node3-analysis:14052"]'
    volumes:
      - node2-analysis:/var/lib/primacy
    ports:
      - "127.0.0.1:14062:14052"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14052"]
      interval: 15s
      timeout: 5s
      retries: 4
  node2-recovery:
    <<: *service
    command: ["python", "-m", "services.recovery"]
    environment:
      PRIMACY_RECOVERY_NODE: node2
      PRIMACY_RECOVERY_LISTEN: 0.0.0.0:14053
      PRIMACY_RECOVERY_ALLOW_PLAINTEXT: "true"
      PRIMACY_RECOVERY_DISCOVERY_ENDPOINT: node2-discovery:14051
      PRIMACY_RECOVERY_ANALYSIS_ENDPOINT: node2-analysis:14052
      PRIMACY_RECOVERY_CONSENSUS_ENDPOINT: node2-consensus:14054
      PRIMACY_RECOVERY_GATEWAY_ENDPOINT: node2-gateway:14056
      PRIMACY_RECOVERY_MYSQL_USER: primacy
      PRIMACY_RECOVERY_MYSQL_PASSWORD_FILE: /run/secrets/mysql_password
    secrets: [mysql_password]
    volumes:
      - node2-recovery:/var/lib/primacy
    ports:
      - "127.0.0.1:14063:14053"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14053"]
      interval: 15s
      timeout: 5s
      retries: 4
  node2-gateway:
    <<: *service
    command: ["python", "-m", "services.gateway"]
    environment:
      PRIMACY_GATEWAY_NODE: node2
      PRIMACY_GATEWAY_LISTEN: 0.0.0.0:14056
      PRIMACY_GATEWAY_ALLOW_PLAINTEXT: "true"
      PRIMACY_GATEWAY_DISCOVERY_ENDPOINT: node2-discovery:14051
      PRIMACY_GATEWAY_ANALYSIS_ENDPOINT: node2-analysis:14052
      PRIMACY_GATEWAY_RECOVERY_ENDPOINT: node2-recovery:14053
      PRIMACY_GATEWAY_CONSENSUS_ENDPOINT: node2-consensus:14054
      PRIMACY_GATEWAY_PEERS: '["127.0.0.1:14056", "127.0.0.1:14076"]'
    ports:
      - "127.0.0.1:14066:14056"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14056"]
      interval: 15s
      timeout: 5s
      retries: 4

  node3-consensus:
    <<: *service
    command: ["python", "-m", "services.consensus"]
    environment:
      PRIMACY_CONSENSUS_NODE: node3
      PRIMACY_CONSENSUS_DISCOVERY_ENDPOINT: node3-discovery:14051
      PRIMACY_CONSENSUS_LISTEN: 0.0.0.0:14054
      PRIMACY_CONSENSUS_ALLOW_PLAINTEXT: "true"
      PRIMACY_CONSENSUS_RAFT_LISTEN: 0.0.0.0:14055
      PRIMACY_CONSENSUS_STORE_URL: sqlite:////var/lib/primacy/consensus.db
      PRIMACY_CONSENSUS_MEMBERS: *members
    volumes:
      - node3-consensus:/var/lib/primacy
    ports:
      - "127.0.0.1:14074:14054"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14054"]
      interval: 15s
      timeout: 5s
      retries: 4
  node3-discovery:
    <<: *service
    command: ["python", "-m", "services.discovery"]
    environment:
      PRIMACY_DISCOVERY_NODE: node3
      PRIMACY_DISCOVERY_LISTEN: 0.0.0.0:14051
      PRIMACY_DISCOVERY_ALLOW_PLAINTEXT: "true"
      PRIMACY_DISCOVERY_MYSQL_USER: primacy_reader
      PRIMACY_DISCOVERY_RECOVERY_MYSQL_USER: primacy
      PRIMACY_DISCOVERY_MYSQL_PASSWORD_FILE: /run/secrets/mysql_password
      PRIMACY_DISCOVERY_STORE_URL: sqlite:////var/lib/primacy/discovery.db
      PRIMACY_DISCOVERY_CONSENSUS_ENDPOINT: node3-consensus:14054
      PRIMACY_DISCOVERY_PEERS: '["node1-discovery:14051", "node2-discovery:14051"]'
      PRIMACY_DISCOVERY_SEEDS: ${PRIMACY_SEEDS:-[]}
      PRIMACY_DISCOVERY_ALLOW_INSTANCES: ${PRIMACY_ALLOW_INSTANCES:-[]}
    secrets: [mysql_password]
    volumes:
      - node3-discovery:/var/lib/primacy
    ports:
      - "127.0.0.1:14071:14051"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14051"]
      interval: 15s
      timeout: 5s
      retries: 4
  node3-analysis:
    <<: *service
    command: ["python", "-m", "services.analysis"]
    environment:
      PRIMACY_ANALYSIS_NODE: node3
      PRIMACY_ANALYSIS_LISTEN: 0.0.0.0:14052
      PRIMACY_ANALYSIS_ALLOW_PLAINTEXT: "true"
      PRIMACY_ANALYSIS_DISCOVERY_ENDPOINT: node3-discovery:14051
      PRIMACY_ANALYSIS_CONSENSUS_ENDPOINT: node3-consensus:14054
      PRIMACY_ANALYSIS_STORE_URL: sqlite:////var/lib/primacy/analysis.db
      PRIMACY_ANALYSIS_PEERS: '["node1-analysis:14052", "node2-analysis:14052"]'
    volumes:
      - node3-analysis:/var/lib/primacy
    ports:
      - "127.0.0.1:14072:14052"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14052"]
      interval: 15s
      timeout: 5s
      retries: 4
  node3-recovery:
    <<: *service
    command: ["python", "-m", "services.recovery"]
    environment:
      PRIMACY_RECOVERY_NODE: node3
      PRIMACY_RECOVERY_LISTEN: 0.0.0.0:14053
      PRIMACY_RECOVERY_ALLOW_PLAINTEXT: "true"
      PRIMACY_RECOVERY_DISCOVERY_ENDPOINT: node3-discovery:14051
      PRIMACY_RECOVERY_ANALYSIS_ENDPOINT: node3-analysis:14052
      PRIMACY_RECOVERY_CONSENSUS_ENDPOINT: node3-consensus:14054
      PRIMACY_RECOVERY_GATEWAY_ENDPOINT: node3-gateway:14056
      PRIMACY_RECOVERY_MYSQL_USER: primacy
      PRIMACY_RECOVERY_MYSQL_PASSWORD_FILE: /run/secrets/mysql_password
    secrets: [mysql_password]
    volumes:
      - node3-recovery:/var/lib/primacy
    ports:
      - "127.0.0.1:14073:14053"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14053"]
      interval: 15s
      timeout: 5s
      retries: 4
  node3-gateway:
    <<: *service
    command: ["python", "-m", "services.gateway"]
    environment:
      PRIMACY_GATEWAY_NODE: node3
      PRIMACY_GATEWAY_LISTEN: 0.0.0.0:14056
      PRIMACY_GATEWAY_ALLOW_PLAINTEXT: "true"
      PRIMACY_GATEWAY_DISCOVERY_ENDPOINT: node3-discovery:14051
      PRIMACY_GATEWAY_ANALYSIS_ENDPOINT: node3-analysis:14052
      PRIMACY_GATEWAY_RECOVERY_ENDPOINT: node3-recovery:14053
      PRIMACY_GATEWAY_CONSENSUS_ENDPOINT: node3-consensus:14054
      PRIMACY_GATEWAY_PEERS: '["127.0.0.1:14056", "127.0.0.1:14066"]'
    ports:
      - "127.0.0.1:14076:14056"
    healthcheck:
      test: ["CMD", "primacy", "health", "127.0.0.1:14056"]
      interval: 15s
      timeout: 5s
      retries: 4

volumes:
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
