# Read by nfpm in the repository's root; deploy/packages.py sets the variables and fills $STAGE.
name: primacy
version: ${VERSION}
release: ${RELEASE}
arch: ${ARCH}
section: database
maintainer: The primacy maintainers
license: Apache-2.0
description: |-
  High availability for MySQL and MariaDB replication
  Monitors replication topologies, replaces failed primaries, and stays
  available itself through Raft. Includes its own Python.
umask: 0o022

contents:
  - {src: "${STAGE}/primacy", dst: /opt/primacy, type: tree, expand: true}
  - {src: deploy/linux/primacy, dst: /usr/bin/primacy, file_info: {mode: 0o755}}
  - {src: deploy/systemd/primacy.target, dst: /usr/lib/systemd/system/primacy.target}
  - {src: deploy/systemd/primacy.slice, dst: /usr/lib/systemd/system/primacy.slice}
  - {src: deploy/systemd/primacy@.service, dst: /usr/lib/systemd/system/primacy@.service}
  - {src: deploy/systemd/primacy-agent.service, dst: /usr/lib/systemd/system/primacy-agent.service}
  - {dst: /usr/lib/systemd/system/primacy@recovery.service.d, type: dir}
  - {src: deploy/systemd/recovery.conf, dst: /usr/lib/systemd/system/primacy@recovery.service.d/10-package.conf}
  - {src: deploy/systemd/server.conf, dst: /usr/lib/systemd/system/mysql.service.d/50-primacy.conf}
  - {src: deploy/systemd/server.conf, dst: /usr/lib/systemd/system/mysqld.service.d/50-primacy.conf}
  - {src: deploy/systemd/server.conf, dst: /usr/lib/systemd/system/mariadb.service.d/50-primacy.conf}
  - {src: deploy/systemd/mariadb.conf, dst: /usr/lib/systemd/system/mariadb.service.d/51-primacy-swap.conf}
  - {src: deploy/systemd/sysusers.conf, dst: /usr/lib/sysusers.d/primacy.conf}
  - {src: "${STAGE}/completion.bash", dst: /usr/share/bash-completion/completions/primacy, expand: true}
  - {src: "${STAGE}/completion.fish", dst: /usr/share/fish/vendor_completions.d/primacy.fish, expand: true}
  - {src: "${STAGE}/completion.zsh", dst: /usr/share/zsh/vendor-completions/_primacy, expand: true, packager: deb}
  - {src: "${STAGE}/completion.zsh", dst: /usr/share/zsh/site-functions/_primacy, expand: true, packager: rpm}
  # Messages name pages as `docs/how-to/….md`, and these link to the others.
  - {src: docs/index.md, dst: /usr/share/doc/primacy/docs/index.md}
  - {src: docs/contributing, dst: /usr/share/doc/primacy/docs/contributing, type: tree}
  - {src: docs/how-to, dst: /usr/share/doc/primacy/docs/how-to, type: tree}
  - {src: docs/concepts, dst: /usr/share/doc/primacy/docs/concepts, type: tree}
  - {src: "docs/pictures/*.svg", dst: /usr/share/doc/primacy/docs/pictures/}
  - {src: "docs/reference/*.md", dst: /usr/share/doc/primacy/docs/reference/}
  # The files that those pages tell the reader to use.
  - {src: examples/ansible/patch.yml, dst: /usr/share/doc/primacy/examples/ansible/patch.yml}
  - {src: examples/chat/bot.py, dst: /usr/share/doc/primacy/examples/chat/bot.py}
  - {src: examples/consul-template/haproxy.cfg.tpl, dst: /usr/share/doc/primacy/examples/consul-template/haproxy.cfg.tpl}
  - {src: examples/dns/nsupdate.sh, dst: /usr/share/doc/primacy/examples/dns/nsupdate.sh}
  - {src: examples/haproxy/haproxy.cfg, dst: /usr/share/doc/primacy/examples/haproxy/haproxy.cfg}
  - {src: examples/hikari/Write.java, dst: /usr/share/doc/primacy/examples/hikari/Write.java}
  - {src: examples/rebuild/mariadb-backup.sh, dst: /usr/share/doc/primacy/examples/rebuild/mariadb-backup.sh}
  - {src: examples/repair-rows.sh, dst: /usr/share/doc/primacy/examples/repair-rows.sh}
  - {src: compose/observability, dst: /usr/share/doc/primacy/compose/observability, type: tree}
  - {src: LICENSE, dst: /usr/share/doc/primacy/copyright, packager: deb}
  - {src: LICENSE, dst: /usr/share/licenses/primacy/LICENSE, type: license, packager: rpm}
  # The included OpenSSL trusts the authorities of the system.
  - {dst: /opt/primacy/ssl, type: dir}
  - {src: /etc/ssl/certs/ca-certificates.crt, dst: /opt/primacy/ssl/cert.pem, type: symlink, packager: deb}
  - {src: /etc/pki/tls/certs/ca-bundle.crt, dst: /opt/primacy/ssl/cert.pem, type: symlink, packager: rpm}

scripts:
  preinstall: deploy/linux/before-install.sh
  preremove: deploy/linux/before-remove.sh
  postremove: deploy/linux/after-remove.sh

overrides:
  deb:
    depends: [ca-certificates, "libc6 (>= 2.28)", libgcc-s1, libstdc++6, systemd]
    scripts:
      postinstall: deploy/linux/after-install.sh
  rpm:
    depends: [ca-certificates, "glibc >= 2.28", libgcc, libstdc++, systemd]

deb:
  compression: COMPRESSION
rpm:
  compression: COMPRESSION
  scripts:
    # Unlike %post, it runs after the files of the former release were removed.
    posttrans: deploy/linux/after-install.sh
