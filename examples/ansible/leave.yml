# Turns the leader into a plain PostgreSQL server, and stops the other nodes. No data is deleted.
#   ansible-playbook -i inventory.yml leave.yml -e biha_leave=true
- name: Remove biha
  hosts: biha
  gather_facts: false
  # A host that cannot be reached may have the only copy of the data.
  any_errors_fatal: true
  become: true
  tasks:
    - name: Run the role
      ansible.builtin.import_role:
        name: biha
        tasks_from: leave
