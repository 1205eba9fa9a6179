- name: Report a host that would become a node
  ansible.builtin.debug:
    msg: This host would become node {{ biha_node_id }}.
  when: ansible_check_mode and not biha_state.stat.exists
  changed_when: true

- name: End the check of a host that is not a node
  ansible.builtin.meta: end_host
  when: ansible_check_mode and not biha_state.stat.exists

# A node can join only when the previous node runs.
- name: Create or find one node at a time
  ansible.builtin.include_tasks: node.yml
  loop: "{{ ([biha_first] + biha_nodes + biha_data_nodes + biha_referees) | unique }}"
  loop_control:
    loop_var: biha_turn
  when: not ansible_check_mode

- name: Wait for the cluster
  ansible.builtin.import_tasks: settle.yml
