---
# Gets an invitation from a running node, and runs `primacy COMMAND ADDRESS OPTIONS` with its token. The token is passed
# on standard input. `no_log` also hides errors, so further tasks show them; they never contain a token.
- name: Require a running node
  ansible.builtin.assert:
    that: primacy_running_nodes | length > 0
    fail_msg: >-
      None of {{ primacy_nodes | join(', ') }} is running. Start one, or make it reachable. A new group is created only
      if all of them are reachable and blank.
    quiet: true

- name: Invite this host
  ansible.builtin.command:
    argv: "{{ ['primacy', 'access', 'invite', '--expires', '15m', '--output', 'json'] + primacy_invite_options }}"
  delegate_to: "{{ primacy_running_nodes | first }}"
  no_log: true
  changed_when: true
  failed_when: false
  register: primacy_invitation

- name: Check the invitation
  ansible.builtin.fail:
    msg: "{{ primacy_invitation.stderr or primacy_invitation.stdout }}"
  when: primacy_invitation.rc != 0

- name: Run primacy {{ primacy_command | join(' ') }}
  ansible.builtin.command:
    argv: >-
      {{ ['primacy'] + primacy_command + [(primacy_invitation.stdout | from_json).address, '--token', '-']
         + primacy_command_options }}
    stdin: "{{ (primacy_invitation.stdout | from_json).token }}"
  no_log: true
  changed_when: true
  failed_when: false
  register: primacy_redeemed

- name: Check the result
  ansible.builtin.fail:
    msg: "{{ primacy_redeemed.stderr }}"
  when: primacy_redeemed.rc != 0
