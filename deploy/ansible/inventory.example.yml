---
# A MariaDB pair, a small third host, and an application host.
all:
  vars:
    primacy_package: primacy.deb
    primacy_seeds: ["db1:3306", "db2:3306"]
    primacy_cluster: shop
    primacy_agent_options: [--allow-copy]
  children:
    primacy_nodes:
      hosts:
        db1: {primacy_site: dc1} # The host of the primary comes first.
        db2: {primacy_site: dc2}
        third: {primacy_site: dc3}
    primacy_agents:
      hosts:
        db1:
        db2:
    primacy_routers:
      hosts:
        app1:
