#!/bin/sh
# dpkg passes "remove", rpm the number of versions that remain. Both also call this script in an upgrade.
set -e

case "$1" in remove | 0) ;; *) exit 0 ;; esac

if [ -d /run/systemd/system ]; then
    systemctl stop primacy.target 'primacy@*.service' primacy.slice primacy-agent.service
fi
systemctl --quiet disable primacy.target primacy-agent.service
# Without primacy, a primary that starts read-only would stay so.
/opt/primacy/bin/python3 -I -m services.agent.install_options --remove || true
echo "/etc/primacy, /var/lib/primacy and the directories of an agent are kept."
