---
galaxy_info:
  role_name: primacy
  namespace: primacy
  author: The primacy maintainers
  description: Installs and upgrades the nodes, agents and routers of primacy.
  license: Apache-2.0
  min_ansible_version: "2.19"
  platforms:
    - name: Debian
      versions: [bookworm]
dependencies: []
