#!/bin/sh
# Prints a link that signs a browser in to the web console. The next call ends that access.
set -eu
token=$(primacy access token create console --role admin --expires 30d)
echo "$CONSOLE_URL/#token=$token&/"
