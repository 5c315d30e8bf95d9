# Configures the staging cluster at the first start, then waits until it is healthy. Later starts keep your changes.
set -eu
rm -f /tmp/ready

retry() {
  until "$@"; do sleep 3; done
}

if [ ! -e configured ]; then
  retry primacy cluster name set mysql1:3306 staging
  # primacy makes a restarted primary writable only if it has published that server before.
  until primacy cluster primaries | grep -q :3306; do
    primacy server read-only mysql1:3306 off --reason "first start" || true
    sleep 2
  done
  # With the default of an hour, the second failover of a trial would wait for `primacy acknowledge`.
  retry primacy policy set fleet --block-period 10s --reason staging
  touch configured
fi
retry primacy status
touch /tmp/ready
exec sleep infinity
