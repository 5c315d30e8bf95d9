---
primacy_package_file: /var/cache/primacy-ansible.deb
primacy_drop_in: /etc/primacy/primacy.d/50-ansible.toml
# A component writes what it has applied to this file as its last step, so the next run completes an interrupted one.
primacy_applied_file: /etc/primacy/ansible-{{ primacy_component }}.json

# The exit codes of the probe in find_nodes.yml.
primacy_running: 0
primacy_blank: 10
primacy_stopped: 11
primacy_reached: "{{ primacy_probes.results | selectattr('rc', 'defined') }}"
primacy_running_nodes: "{{ primacy_reached | selectattr('rc', 'eq', primacy_running) | map(attribute='item') }}"
primacy_blank_nodes: "{{ primacy_reached | selectattr('rc', 'eq', primacy_blank) | map(attribute='item') }}"
