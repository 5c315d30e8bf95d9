# Configures each staging cluster at its first start, then waits until all are healthy. Later starts keep your changes.
set -eu
. "$(dirname "$0")/clusters.sh"
rm -f /tmp/ready

retry() {
  until "$@"; do sleep 1; done
}

await_port() {
  echo "waiting for $1:$2"
  until (: <"/dev/tcp/$1/$2") 2>/dev/null; do sleep 0.2; done
}

# primacy makes a restarted primary writable only if it has published that server before.
open_primary() {
  primacy server read-only "$2" off --reason "first start" || true
  primacy cluster primaries | grep "^$1 .*:3306"
}

configure() {
  local cluster=$1 members
  members=$(servers_of "$cluster")
  for server in $members; do await_port "$server" 3306; done
  set -- $(printf '%s:3306 ' $members)
  retry primacy discover "$@"
  retry primacy cluster name set "$1" "$cluster"
  retry open_primary "$cluster" "$1"
}

for node in ${PRIMACY_NODES//,/ }; do await_port "$node" 14053; done
if [ ! -e configured ]; then
  # With the default of an hour, the second failover of a trial would wait for `primacy acknowledge`.
  retry primacy policy set fleet --block-period 10s --reason staging
  configure staging
  touch configured
fi
for cluster in $clusters; do
  if [ "$cluster" != staging ] && [ ! -e "configured-$cluster" ]; then
    configure "$cluster"
    touch "configured-$cluster"
  fi
done
retry primacy status --wait
touch /tmp/ready
exec sleep infinity
