---
- name: Create the directory of the drop-ins
  ansible.builtin.file:
    path: "{{ primacy_drop_in | dirname }}"
    state: directory
    group: primacy
    mode: "0750"

- name: Write the drop-in, and restore the former one if it has mistakes
  block:
    - name: Write the drop-in
      ansible.builtin.copy:
        content: "# Written by Ansible, from primacy_settings.\n{{ primacy_settings }}"
        dest: "{{ primacy_drop_in }}"
        group: primacy
        mode: "0640"
        backup: true
      diff: false # A URL in the settings may contain a password.
      register: primacy_written

    # On a blank host, `init` and `join` check the settings.
    - name: Check the settings
      ansible.builtin.command: primacy node config check
      changed_when: false
      when: not primacy_is_blank
      register: primacy_checked
  rescue:
    - name: Restore the former drop-in
      ansible.builtin.copy:
        src: "{{ primacy_written.backup_file }}"
        remote_src: true
        dest: "{{ primacy_drop_in }}"
        group: primacy
        mode: "0640"
      diff: false
      when: primacy_written.backup_file is defined

    - name: Remove a first drop-in
      ansible.builtin.file:
        path: "{{ primacy_drop_in }}"
        state: absent
      when: primacy_written is changed and primacy_written.backup_file is not defined

    - name: Report the mistakes
      ansible.builtin.fail:
        msg: "The settings were not changed: {{ primacy_checked.stdout | default(primacy_written.msg | default('')) }}"
  always:
    - name: Remove the copy of the former drop-in
      ansible.builtin.file:
        path: "{{ primacy_written.backup_file }}"
        state: absent
      when: primacy_written.backup_file is defined
