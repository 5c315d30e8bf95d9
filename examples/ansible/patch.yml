# Patches the hosts of the group `databases`, one at a time: ansible-playbook -i INVENTORY patch.yml
# List the primaries last, so that each cluster has one switchover. The control host needs `primacy access login`.
- hosts: databases
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Take the host out of service
      ansible.builtin.command: primacy drain --host {{ inventory_hostname }} --reason patching
      delegate_to: localhost

    - name: Upgrade its packages
      ansible.builtin.apt: {upgrade: dist, update_cache: true}
      become: true

    - name: Reboot it
      ansible.builtin.reboot:
      become: true

    - name: Return it to service when it has caught up
      ansible.builtin.command: primacy undrain --host {{ inventory_hostname }}
      delegate_to: localhost
