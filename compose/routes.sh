# Writes the files of HAProxy for the staging clusters into a directory. They name no server: the gateways report those.
# The last routes are not on a volume, because new containers have other addresses.
set -eu
. "$(dirname "$0")/clusters.sh"
cd "$1"

gateways=$(printf -- '--gateway=%s:14056 ' $(echo "$PRIMACY_NODES" | tr , ' '))
primacy router haproxy $clusters --user= --listen=0.0.0.0:3306 --state-file=/tmp/primacy.routes $gateways >haproxy.cfg
primacy router haproxy-script >primacy.lua
