---
- name: Record the complete run
  ansible.builtin.copy:
    content: "{{ primacy_wanted | to_nice_json }}"
    dest: "{{ primacy_applied_file }}"
    mode: "0600"
