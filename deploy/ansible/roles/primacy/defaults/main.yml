---
# docs/reference/packages.md explains each variable. These have no default: primacy_component, primacy_package,
# primacy_site, primacy_seeds, primacy_fleet_file.
primacy_nodes: "{{ groups['primacy_nodes'] }}"
primacy_cluster: ""
primacy_create_accounts: true
primacy_settings: ""
primacy_init_options: []
primacy_join_options: []
primacy_agent_names: ["{{ inventory_hostname }}"]
primacy_agent_options: []
primacy_router_name: "{{ inventory_hostname }}{{ '-haproxy' if inventory_hostname in primacy_nodes else '' }}"
primacy_router_clusters: "{{ [primacy_cluster] | select | list }}"
primacy_router_options: []
primacy_fleet_reason: applied by Ansible
primacy_fleet_options: []
