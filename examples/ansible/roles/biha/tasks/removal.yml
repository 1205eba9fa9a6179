# Removes biha from the host biha_turn. Only the leader's server starts again.
- name: Remove the member
  ansible.builtin.include_tasks: bihactl.yml
  vars:
    biha_arguments: [remove, "--id={{ hostvars[biha_turn].biha_node_id }}"]
  when: biha_remains and inventory_hostname != biha_turn

- name: Remove biha from the server
  when: inventory_hostname == biha_turn
  block:
    - name: Keep a former follower from starting at boot
      ansible.builtin.systemd_service:
        name: "{{ biha_unit }}"
        enabled: "{{ biha_remains }}"

    - name: Stop the server
      ansible.builtin.include_tasks: stop.yml

    - name: Remove biha's files
      ansible.builtin.include_tasks: bihactl.yml
      vars:
        biha_arguments: "{{ ['remove', '--bindir=' ~ biha_bindir] + biha_config_options }}"
  always:
    - name: Start the former leader
      ansible.builtin.systemd_service:
        name: "{{ biha_unit }}"
        state: restarted
      when: biha_remains
