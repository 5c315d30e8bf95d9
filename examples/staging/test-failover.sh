#!/bin/sh
# Kills the primary while the application writes. Passes if the writes continue, and no committed order is lost.
set -eu
cd "$(dirname "$0")"
# A project of its own, because its volumes are deleted at the end.
export COMPOSE_PROJECT_NAME="failover-test-$$"

finish() {
  [ $? = 0 ] || docker compose logs --tail 30
  docker compose down --volumes --timeout 1
}
trap finish EXIT
trap 'exit 130' INT TERM

await_log() {
  for _ in $(seq 120); do
    docker compose logs app | grep -q "$1" && return
    sleep 1
  done
  echo "the application has not logged: $1" >&2
  return 1
}

docker compose up --build --wait
await_log "committed on mysql1"

docker compose kill mysql1
await_log "committed on mysql[23]"

# Without --no-deps, Compose would start mysql1 again, because `app` depends on it through `cli`.
docker compose logs app | docker compose run --rm --no-deps -T app verify
echo "passed"
