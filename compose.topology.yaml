# A primary and two replicas for the three nodes of compose.yaml to manage. The accounts are for staging only.
#
# MYSQL_IMAGE   MySQL image (default mysql:9.7), with the official image's variables and /docker-entrypoint-initdb.d
#
# Kill the primary and watch a replica take over:
#   docker compose -f compose.yaml -f compose.topology.yaml kill -s KILL mysql1
#   primacy topology

version: "3.8"

x-mysqld: &mysqld
  image: ${MYSQL_IMAGE:-mysql:9.7}
  networks: [primacy]
  environment:
    MYSQL_ROOT_PASSWORD: staging-only
    MYSQL_ROOT_HOST: "%"
  healthcheck:
    test: ["CMD-SHELL", "mysql -h 127.0.0.1 -uroot -pstaging-only -e 'SELECT 1 FROM mysql.user LIMIT 1' >/dev/null 2>&1"]
    interval: 3s
    timeout: 5s
    retries: 60

services:
  node1-discovery:
    environment:
      PRIMACY_DISCOVERY_SEEDS: '["mysql1:3306"]'
      PRIMACY_DISCOVERY_ALLOW_INSTANCES: '["mysql1", "mysql2", "mysql3"]'
    depends_on:
      mysql1:
        condition: service_healthy

  node2-discovery:
    environment:
      PRIMACY_DISCOVERY_SEEDS: '["mysql1:3306"]'
      PRIMACY_DISCOVERY_ALLOW_INSTANCES: '["mysql1", "mysql2", "mysql3"]'
    depends_on:
      mysql1:
        condition: service_healthy

  node3-discovery:
    environment:
      PRIMACY_DISCOVERY_SEEDS: '["mysql1:3306"]'
      PRIMACY_DISCOVERY_ALLOW_INSTANCES: '["mysql1", "mysql2", "mysql3"]'
    depends_on:
      mysql1:
        condition: service_healthy

  # Sets strict durability once the nodes have a leader, and ends.
  durability:
    image: primacy:local
    networks: [primacy]
    restart: on-failure
    command: ["primacy", "policy", "set", "fleet", "--durability=strict", "--reason=staging",
              "--nodes=node1-consensus:14051,node2-consensus:14051,node3-consensus:14051"]
    depends_on:
      node1-consensus:
        condition: service_healthy

  mysql1:
    <<: *mysqld
    hostname: mysql1
    command: ["mysqld", "--server-id=1", "--report-host=mysql1", "--report-port=3306", "--gtid-mode=ON", "--enforce-gtid-consistency=ON",
              "--log-bin=binlog", "--binlog-format=ROW", "--log-replica-updates=ON", "--skip-replica-start=0", "--replica-net-timeout=4"]
    volumes:
      - ./compose/mysql/accounts.sql:/docker-entrypoint-initdb.d/1-accounts.sql:ro
      - ./compose/mysql/primary.sql:/docker-entrypoint-initdb.d/2-primary.sql:ro
      - mysql1:/var/lib/mysql

  mysql2:
    <<: *mysqld
    hostname: mysql2
    command: ["mysqld", "--server-id=2", "--report-host=mysql2", "--report-port=3306", "--gtid-mode=ON", "--enforce-gtid-consistency=ON",
              "--log-bin=binlog", "--binlog-format=ROW", "--log-replica-updates=ON", "--read-only=1", "--skip-replica-start=0", "--replica-net-timeout=4"]
    volumes:
      - ./compose/mysql/accounts.sql:/docker-entrypoint-initdb.d/1-accounts.sql:ro
      - ./compose/mysql/replica.sql:/docker-entrypoint-initdb.d/2-replica.sql:ro
      - mysql2:/var/lib/mysql

  mysql3:
    <<: *mysqld
    hostname: mysql3
    command: ["mysqld", "--server-id=3", "--report-host=mysql3", "--report-port=3306", "--gtid-mode=ON", "--enforce-gtid-consistency=ON",
              "--log-bin=binlog", "--binlog-format=ROW", "--log-replica-updates=ON", "--read-only=1", "--skip-replica-start=0", "--replica-net-timeout=4"]
    volumes:
      - ./compose/mysql/accounts.sql:/docker-entrypoint-initdb.d/1-accounts.sql:ro
      - ./compose/mysql/replica.sql:/docker-entrypoint-initdb.d/2-replica.sql:ro
      - mysql3:/var/lib/mysql

volumes:
  mysql1: {}
  mysql2: {}
  mysql3: {}
