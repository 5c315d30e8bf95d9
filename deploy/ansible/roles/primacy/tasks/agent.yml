---
- name: Describe the agent
  ansible.builtin.set_fact:
    primacy_wanted:
      names: "{{ primacy_agent_names }}"
      options: "{{ primacy_agent_options }}"

- name: Compare the agent
  ansible.builtin.import_tasks: compare.yml

- name: Install or upgrade the agent
  when: not ansible_check_mode
  block:
    - name: Install the package
      ansible.builtin.apt:
        deb: "{{ primacy_package_file }}"

    - name: Look for the file of the agent
      ansible.builtin.stat:
        path: /etc/primacy-agent/agent.toml
      register: primacy_agent_file

    - name: Add the agent to the group
      when: primacy_comparison is changed or not primacy_agent_file.stat.exists
      block:
        - name: Look at the group
          ansible.builtin.import_tasks: find_nodes.yml

        - name: Join as an agent
          ansible.builtin.include_tasks: run_with_token.yml
          vars:
            primacy_invite_options: [--agent, "{{ primacy_agent_names | join(',') }}"]
            primacy_command: [agent, join]
            # Without this, `agent join` keeps a permission that the inventory no longer gives. The last option wins.
            primacy_command_options: "{{ ['--no-allow-copy'] + primacy_agent_options }}"

        - name: Record the agent
          ansible.builtin.import_tasks: record.yml
