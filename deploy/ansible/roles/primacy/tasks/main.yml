---
- name: Check the play
  ansible.builtin.assert:
    that:
      - primacy_component in ['node', 'agent', 'router']
      - primacy_component != 'node' or ansible_play_batch | length == 1
    fail_msg: "Set primacy_component to node, agent or router. Nodes need `serial: 1`, so that a majority keeps running."
    quiet: true

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ primacy_package }}"
    dest: "{{ primacy_package_file }}"
    mode: "0644"
  register: primacy_copied

- name: Set up the {{ primacy_component }}
  ansible.builtin.include_tasks: "{{ primacy_component }}.yml"
