# Creates a cluster, or adds the hosts that are not nodes yet, and applies the inventory:
#   ansible-playbook -i inventory.yml cluster.yml
- name: Create and configure the cluster
  hosts: biha
  gather_facts: false
  # A host that cannot be reached may have the only copy of the data.
  any_errors_fatal: true
  become: true
  tasks:
    - name: Run the role
      ansible.builtin.import_role:
        name: biha

- name: Configure the load balancers
  hosts: biha_balancers
  gather_facts: false
  become: true
  force_handlers: true
  tasks:
    - name: Run the role
      ansible.builtin.import_role:
        name: biha
        tasks_from: balancer
