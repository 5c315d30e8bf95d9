#!/bin/sh
# dpkg passes "remove", rpm the number of versions that remain. Both also call this script in an upgrade.
set -e

case "$1" in remove | 0) ;; *) exit 0 ;; esac

if [ -d /run/systemd/system ]; then
    systemctl stop primacy.target 'primacy@*.service'
fi
systemctl --quiet disable primacy.target
echo "/etc/primacy and /var/lib/primacy are kept."
