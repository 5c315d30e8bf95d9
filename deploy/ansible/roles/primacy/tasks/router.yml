---
# HAProxy's files name all nodes, and contain the script of the release.
- name: Describe the router
  ansible.builtin.set_fact:
    primacy_wanted:
      package: "{{ primacy_copied.checksum }}"
      nodes: "{{ primacy_nodes }}"
      name: "{{ primacy_router_name }}"
      arguments: "{{ primacy_router_clusters + primacy_router_options }}"

- name: Compare the router
  ansible.builtin.import_tasks: compare.yml

- name: Install, reconfigure or upgrade the router
  when:
    - primacy_comparison is changed
    - not ansible_check_mode
  block:
    - name: Install HAProxy
      ansible.builtin.apt:
        name: haproxy

    - name: Install the package
      ansible.builtin.apt:
        deb: "{{ primacy_package_file }}"

    - name: Look at the group
      ansible.builtin.import_tasks: find_nodes.yml

    - name: Join as a router
      ansible.builtin.include_tasks: run_with_token.yml
      vars:
        primacy_invite_options: [--router, "{{ primacy_router_name }}"]
        primacy_command: [router, join]
        primacy_command_options: "{{ primacy_wanted.arguments }}"

    - name: Record the router
      ansible.builtin.import_tasks: record.yml
