---
# Applies the fleet file on one node. In check mode, exit code 5 of `--plan` reports a difference.
- name: Apply the fleet file
  ansible.builtin.command:
    argv: >-
      {{ ['primacy', 'apply', '-', '--output', 'json', '--reason', primacy_fleet_reason]
         + (['--plan'] if ansible_check_mode else []) + primacy_fleet_options }}
    stdin: "{{ lookup('ansible.builtin.file', primacy_fleet_file, lstrip=false) }}"
  check_mode: false
  changed_when: primacy_fleet.rc in [0, 5] and not (primacy_fleet.stdout | from_json).impact.changes_nothing | default(false)
  failed_when: primacy_fleet.rc not in [0, 5]
  register: primacy_fleet
