---
- name: Find the nodes that are set up
  ansible.builtin.shell: >-
    grep --quiet --no-messages '^member_id *=' /etc/primacy/primacy.toml || exit {{ primacy_blank }};
    systemctl is-active --quiet primacy.target || exit {{ primacy_stopped }}
  delegate_to: "{{ item }}"
  loop: "{{ primacy_nodes }}"
  ignore_unreachable: true
  check_mode: false
  changed_when: false
  failed_when: false
  register: primacy_probes
