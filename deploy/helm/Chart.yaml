apiVersion: v2
name: primacy
description: High availability for MySQL and MariaDB replication
version: 0.4.0
kubeVersion: ">=1.27.0-0"
