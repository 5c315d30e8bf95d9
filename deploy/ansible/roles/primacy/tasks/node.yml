---
- name: Describe the node
  ansible.builtin.set_fact:
    primacy_wanted:
      package: "{{ primacy_copied.checksum }}"
      settings: "{{ primacy_settings | hash('sha256') }}"

- name: Compare the node
  ansible.builtin.import_tasks: compare.yml

- name: Look at the group
  ansible.builtin.import_tasks: find_nodes.yml

- name: Install, reconfigure or upgrade the node
  when:
    - primacy_comparison is changed or inventory_hostname in primacy_blank_nodes
    - not ansible_check_mode
  vars:
    primacy_is_blank: "{{ inventory_hostname in primacy_blank_nodes }}"
    # An unreachable node may belong to a group. A second group would manage the same servers.
    primacy_is_alone: "{{ primacy_nodes | difference(primacy_blank_nodes + [inventory_hostname]) | length == 0 }}"
  block:
    - name: Wait until the group can spare this node
      ansible.builtin.command: primacy node wait
      changed_when: false
      when: inventory_hostname in primacy_running_nodes and not primacy_is_alone

    - name: Install the package
      ansible.builtin.apt:
        deb: "{{ primacy_package_file }}"
      register: primacy_installed

    - name: Write the settings
      ansible.builtin.import_tasks: settings.yml

    - name: Create the group
      when: primacy_is_alone and (primacy_is_blank or primacy_nodes | length > 1)
      block:
        - name: Run primacy init
          ansible.builtin.command:
            argv: >-
              {{ ['primacy', 'init', '--site', primacy_site, '--seed', primacy_seeds | join(',')]
                 + ['--create-accounts' if primacy_create_accounts else '--no-create-accounts']
                 + (['--cluster', primacy_cluster] if primacy_cluster and primacy_create_accounts else [])
                 + primacy_init_options }}
          no_log: true # It prints tokens.
          changed_when: true
          failed_when: false
          register: primacy_init

        - name: Check the result of init
          ansible.builtin.fail:
            msg: "{{ primacy_init.stderr }}"
          when: primacy_init.rc != 0

    - name: Join the group
      ansible.builtin.include_tasks: run_with_token.yml
      vars:
        primacy_invite_options: []
        primacy_command: [join]
        primacy_command_options: "{{ ['--site', primacy_site] + primacy_join_options }}"
      when: primacy_is_blank and not primacy_is_alone

    - name: Put the settings in force
      ansible.builtin.systemd_service:
        name: primacy.target
        enabled: true
        # A new package has restarted the node already.
        state: "{{ 'started' if primacy_installed is changed and primacy_written is not changed else 'restarted' }}"
      when: not primacy_is_blank

    - name: Wait until the node is serving
      ansible.builtin.command: primacy node wait
      changed_when: false
      when: not primacy_is_blank

    - name: Record the node
      ansible.builtin.import_tasks: record.yml
