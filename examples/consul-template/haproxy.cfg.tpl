# Routes port 3306 of this host to the primary of the cluster `shop`, as Consul has it:
#
#   consul-template -template 'haproxy.cfg.tpl:/etc/haproxy/haproxy.cfg:systemctl reload haproxy'

global
    # Without this, connections to the former primary survive a reload.
    hard-stop-after 1s

defaults
    mode tcp
    timeout connect 2s
    timeout client 8h
    timeout server 8h

listen shop
    bind 127.0.0.1:3306
    # The key is empty while the primary is withdrawn. Without a server, HAProxy closes new connections.
{{- with key "mysql/master/shop" }}
    server primary {{ . }} init-addr libc,none
{{- end }}
