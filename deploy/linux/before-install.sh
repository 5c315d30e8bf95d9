#!/bin/sh
# Python imports modules on demand, so a service that ran during an upgrade would mix two releases.
set -e

if [ -d /run/systemd/system ] && systemctl is-active --quiet primacy.target; then
    touch /run/primacy.stopped-for-upgrade
    systemctl stop primacy.target
fi
