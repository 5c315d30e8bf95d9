"""`make test-install`: the packages and the installation page, on three Debian systems with systemd."""
