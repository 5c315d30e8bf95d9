# What both variants of staging need to know about their clusters, for `extends`.

x-clusters: &clusters
  MORE_SERVERS: ${MYSQL_MORE_SERVERS:-}

services:
  routes:
    image: primacy:local
    pull_policy: never
    command: ["sh", "/etc/primacy/routes.sh", "/routes"]
    user: root
    network_mode: none
    environment: *clusters
    volumes:
      - ./clusters.sh:/etc/primacy/clusters.sh:ro
      - ./routes.sh:/etc/primacy/routes.sh:ro
      - routes:/routes

  haproxy:
    command: ["haproxy", "-W", "-db", "-f", "/etc/primacy/haproxy.cfg"]
    environment:
      <<: *clusters  # HAProxy does not read it, but Compose replaces the container when it changes.
      PRIMACY_ROUTER_ID: haproxy
    volumes: ["routes:/etc/primacy:ro"]

  # It is healthy once the clusters are, so `docker compose up --wait` returns when an application can write.
  cli:
    command: ["bash", "/etc/primacy/setup.sh"]
    environment: {<<: *clusters, PRIMACY_ALL_ALLOW_PLAINTEXT: "true"}
    volumes:
      - ./clusters.sh:/etc/primacy/clusters.sh:ro
      - ./setup.sh:/etc/primacy/setup.sh:ro
    healthcheck:
      test: ["CMD", "test", "-e", "/tmp/ready"]
      interval: 5s
      start_period: 10m
