# An application with a failover test: ./test-failover.sh. To start your own, copy this folder, and edit .env.

include:
  - ${PRIMACY_DIR}/compose/ci.yaml  # Or staging.yaml, for three nodes and the web console.

configs:
  seed: {file: ./seed}

services:
  app:
    build:
      context: .
      args:
        PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.15-slim-trixie}
    init: true
    environment: {DB_HOST: haproxy, DB_PORT: 3306, DB_USER: app, DB_PASSWORD: staging-only, DB_NAME: app}
    depends_on:
      cli: {condition: service_healthy}
