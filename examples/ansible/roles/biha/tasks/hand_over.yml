# Restarts the server of the host biha_turn in its unit.
- name: Restart the server in its unit
  when: inventory_hostname == biha_turn
  block:
    - name: Require that all other nodes run
      ansible.builtin.include_tasks: settle.yml

    - name: Make another node the leader
      ansible.builtin.include_tasks: bihactl.yml
      vars:
        biha_arguments: [switchover]
      when: biha_leads and biha_data_nodes | length > 1

    - name: Wait for the switchover
      ansible.builtin.include_tasks: settle.yml
      when: biha_leads

    - name: Stop the server
      ansible.builtin.include_tasks: stop.yml

    - name: Start the server
      ansible.builtin.include_tasks: start.yml

    - name: Wait for the node
      ansible.builtin.include_tasks: settle.yml
