# Makes the host biha_turn a running node.
- name: Create the first node, or get the magic string from an existing node
  when: inventory_hostname == biha_turn and biha_turn == biha_first
  block:
    - name: Initialize the node
      ansible.builtin.include_tasks: bihactl.yml
      vars:
        biha_arguments: "{{ ['init'] + (['--durability=' ~ biha_durability] if biha_durability else []) + biha_creation_options }}"

    - name: Remember the magic string
      ansible.builtin.set_fact:
        biha_magic: "{{ (biha_result.stdout | from_json).magic_string }}"
      no_log: true

- name: Add the node
  ansible.builtin.include_tasks: bihactl.yml
  vars:
    biha_arguments: "{{ ['add', '--magic-string=-', '--mode=' ~ biha_mode] + biha_creation_options }}"
    biha_input: "{{ hostvars[biha_first].biha_magic }}"
  when: inventory_hostname == biha_turn and biha_turn != biha_first

- name: Start the node
  when: inventory_hostname == biha_turn and biha_service | bool
  block:
    - name: Start the server
      ansible.builtin.include_tasks: start.yml

    - name: Wait for a new node
      ansible.builtin.include_tasks: settle.yml
      when: not biha_state.stat.exists
