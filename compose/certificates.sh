# Signs the certificates at the first start, each into the volume that only its holder mounts. The key of the authority
# is not kept. The files are readable for all users of a container: Docker hides volumes from the users of the host.
set -eu
volumes=$1
holders="node1 node2 node3 cli haproxy"
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"

has_all() {
  for holder in $holders; do cmp -s "$volumes/node1/ca.pem" "$volumes/$holder/ca.pem" || return 1; done
}

if ! has_all; then
  for holder in $holders; do rm -f "$volumes/$holder/ca.pem"; done
  primacy access authority create
  for node in node1 node2 node3; do primacy access authority sign-node $node --days 3650; done
  primacy access authority sign-user cli --role admin --days 3650
  primacy access authority sign-user haproxy --days 3650
  for holder in $holders; do
    install -m 444 certs/$holder.pem "$volumes/$holder/own.pem"
    install -m 444 certs/$holder.key "$volumes/$holder/own.pem.key"
    install -m 444 certs/ca.pem "$volumes/$holder/ca.pem"
  done
fi >/dev/null

primacy router haproxy staging --user= --listen=0.0.0.0:3306 --state-file=/tmp/primacy.routes \
  --gateway=node1:14056 --gateway=node2:14056 --gateway=node3:14056 \
  --ca-file=/etc/primacy-tls/ca.pem --certificate=/etc/primacy-tls/own.pem >haproxy.cfg
primacy router haproxy-script >primacy.lua
install -m 444 haproxy.cfg primacy.lua "$volumes/haproxy"
