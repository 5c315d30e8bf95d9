---
- name: Compare the inventory with the last complete run
  ansible.builtin.copy:
    content: "{{ primacy_wanted | to_nice_json }}"
    dest: "{{ primacy_applied_file }}"
    mode: "0600"
  check_mode: true
  register: primacy_comparison
