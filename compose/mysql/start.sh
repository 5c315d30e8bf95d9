# Starts the server of the image with the options that a failover needs. Arguments are further options.
set -eu
. /etc/primacy/server.sh

fail() {
  echo "$1" >&2
  exit 1
}

[[ $HOSTNAME =~ ^[a-z][a-z0-9-]*[1-9]$ && ! $HOSTNAME =~ ^[0-9a-f]{12}$ ]] ||
  fail "set the hostname of this service to its name: that of its cluster and a digit, such as orders1"
[ ! -e $unfinished ] ||
  fail "the first start has failed, see the error above; correct it, and run: docker compose down --volumes"

options=(
  --server-id="$number" --report-host="$HOSTNAME" --report-port=3306 --read-only=ON --skip-name-resolve
  --log-bin=binlog
)
if [ $flavor = mysql ]; then
  exec docker-entrypoint.sh mysqld "${options[@]}" --gtid-mode=ON --enforce-gtid-consistency=ON \
    --log-replica-updates=ON --relay-log-recovery=ON --replica-net-timeout=4 "$@"
fi

# MariaDB cannot persist settings, so these are the lines that `primacy preflight` asks for.
# `--init-rpl-role=SLAVE` would not help a killed primary to rejoin: it also cuts commits that its successor has.
exec docker-entrypoint.sh mariadbd "${options[@]}" --gtid-strict-mode=ON --log-slave-updates=ON --binlog-format=ROW \
  --sync-binlog=1 --slave-net-timeout=4 --rpl-semi-sync-slave-enabled=ON --rpl-semi-sync-master-wait-point=AFTER_SYNC "$@"
