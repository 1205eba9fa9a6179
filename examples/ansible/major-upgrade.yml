# Upgrades the cluster to the major version biha_postgresql_version:
#   ansible-playbook -i inventory.yml major-upgrade.yml
- name: Upgrade PostgreSQL
  hosts: biha
  gather_facts: false
  # A host that cannot be reached may have the only copy of the data.
  any_errors_fatal: true
  become: true
  tasks:
    - name: Run the role
      ansible.builtin.import_role:
        name: biha
        tasks_from: major_upgrade
