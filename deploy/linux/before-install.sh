#!/bin/sh
# Python imports modules on demand, so a service that ran during an upgrade would mix two releases.
set -e

for unit in primacy.target primacy-agent.service; do
    if [ -d /run/systemd/system ] && systemctl is-active --quiet $unit; then
        echo $unit >>/run/primacy.stopped-for-upgrade
        systemctl stop $unit
    fi
done
