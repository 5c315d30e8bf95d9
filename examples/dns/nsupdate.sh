#!/bin/bash
# A post_take_primary hook that points ALIAS.ZONE at the new primary; see docs/how-to/agent.md.
#
#   nsupdate.sh KEY_FILE NAME_SERVER PORT ZONE
set -euo pipefail

key=$1 server=$2 port=$3 zone=$4
name=$PRIMACY_CLUSTER_ALIAS.$zone.
host=$PRIMACY_SUCCESSOR_HOST

# Both may come from a server, and must not add a command.
[[ $name =~ ^[[:alnum:]_.-]+$ && $host =~ ^[[:alnum:]_.:-]+$ ]] || { echo "not a DNS name: $name or $host" >&2; exit 1; }
if [[ $host == *:* ]]; then record="AAAA $host"
elif [[ $host =~ ^[0-9.]+$ ]]; then record="A $host"
else record="CNAME $host."
fi

# A call may be repeated long after a later promotion, so the record is only replaced while its epoch is not newer.
marker=_epoch.$name
stored=$(dig "@$server" -p "$port" +short +time=2 +tries=2 TXT "$marker" | tr -d '"')
if [[ -z $stored ]]; then
    unchanged="nxrrset $marker TXT"
elif [[ $stored =~ ^[0-9]+$ ]] && ((stored <= PRIMACY_EPOCH)); then
    unchanged="yxrrset $marker TXT $stored"
else
    echo "$name stays as it is: $marker is $stored, and this is epoch $PRIMACY_EPOCH"
    exit 0
fi

nsupdate -t 5 -k "$key" <<UPDATE
server $server $port
zone $zone
prereq $unchanged
update delete $name
update delete $marker
update add $name 5 $record
update add $marker 5 TXT $PRIMACY_EPOCH
send
UPDATE
echo "$name $record"
