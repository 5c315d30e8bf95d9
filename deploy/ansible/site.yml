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

- name: Declare the fleet
  hosts: primacy_nodes[0]
  become: true
  gather_facts: false
  tasks:
    - name: Apply the fleet file
      ansible.builtin.include_role:
        name: primacy
        tasks_from: fleet.yml
      when: primacy_fleet_file is defined

- name: Set up the routers
  hosts: primacy_routers
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  roles:
    - role: primacy
      primacy_component: router
