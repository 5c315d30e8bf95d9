---
# Installs or upgrades primacy: ansible-playbook --inventory INVENTORY site.yml. See docs/how-to/deploy.md#ansible.
- name: Set up the nodes
  hosts: primacy_nodes
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  roles:
    - role: primacy
      primacy_component: node

- name: Set up the agents
  hosts: primacy_agents
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  roles:
    - role: primacy
      primacy_component: agent

- name: Set up the routers
  hosts: primacy_routers
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  roles:
    - role: primacy
      primacy_component: router
