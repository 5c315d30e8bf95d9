"""Packages, systemd units and the Helm chart."""
