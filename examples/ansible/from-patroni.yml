# Takes the running servers over from Patroni:
#   ansible-playbook -i inventory.yml from-patroni.yml
- name: Convert the cluster
  hosts: biha
  gather_facts: false
  # A host that cannot be reached may have the only copy of the data.
  any_errors_fatal: true
  become: true
  tasks:
    - name: Run the role
      ansible.builtin.import_role:
        name: biha
        tasks_from: from_patroni
