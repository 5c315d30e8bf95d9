# A disposable MySQL or MariaDB server, for `extends`: docs/how-to/staging.md. Its `hostname` is the name of its service,
# which is that of its cluster and a digit. Number 1 is the first primary, and loads the SQL files in /seed.

services:
  server:
    image: ${MYSQL_IMAGE:-mysql:9.7}
    entrypoint: ["bash", "/etc/primacy/start.sh"]
    restart: unless-stopped  # A server shuts down after a rebuild. `docker compose kill` does not restart it.
    # Docker asks the host's name server for a container that is down. If that hangs, primacy would give a replica the
    # address of its source, which lasts only until `docker compose down`.
    dns_opt: ["timeout:1", "attempts:1"]
    environment:
      MYSQL_ROOT_PASSWORD: staging-only
      MYSQL_ROOT_HOST: "%"
    volumes:
      - ./mysql:/etc/primacy:ro
      - ./mysql/initialize.sh:/docker-entrypoint-initdb.d/primacy.sh:ro
    stop_grace_period: 30s
    healthcheck:
      test: ["CMD", "bash", "-c", ". /etc/primacy/server.sh && sql --host=127.0.0.1 --execute='DO 0'"]
      interval: 15s
      timeout: 10s
      retries: 30
      start_period: 10m
