#!/bin/sh
# Generates the messages that the client needs. Usage: generate.sh [PATH_OF_BUF]
#
# They get their own file and package names. Otherwise a program that also has stubs of the API would panic at its start,
# because protobuf registers each name once.
set -eu
cd "$(dirname "$0")"
copies=$(mktemp -d)
trap 'rm -r "$copies"' EXIT
mkdir -p "$copies/primacy/client"
for file in consensus/v1/primary.proto recovery/v1/replica.proto; do
  service=${file%%/*}
  sed -e "s|^package primacy\.|package primacy.client.|" \
    -e "s|^option go_package = .*|option go_package = \"primacy/client/internal/${service}v1\";|" \
    "../../protos/primacy/$file" >"$copies/primacy/client/${file##*/}"
done
"${1:-buf}" generate "$copies"
