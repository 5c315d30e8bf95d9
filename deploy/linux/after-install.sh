#!/bin/sh
# The directories belong to no package, so that no removal deletes keys or data.
set -e

systemd-sysusers primacy.conf
[ -d /etc/primacy ] || install -d -m 0750 -o root -g primacy /etc/primacy
[ -d /var/lib/primacy ] || install -d -m 0700 -o primacy -g primacy /var/lib/primacy
[ -d /var/lib/primacy-agent ] || install -d -m 0700 -o primacy-agent -g primacy-agent /var/lib/primacy-agent

if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    if [ -e /run/primacy.stopped-for-upgrade ]; then
        xargs systemctl start </run/primacy.stopped-for-upgrade
        rm /run/primacy.stopped-for-upgrade
    fi
fi

if [ ! -e /etc/primacy/primacy.toml ]; then
    [ -e /etc/primacy-agent/agent.toml ] || [ -e /etc/haproxy/primacy.lua ] ||
        echo "Next: 'primacy init' on the first node, 'primacy join' on each further one, 'primacy agent join' on a database host, 'primacy router join' on an application host."
elif [ -d /run/systemd/system ] && ! systemctl is-active --quiet primacy.target; then
    echo "This node is not running. To start it: systemctl enable --now primacy.target"
fi
