# Converts the server of the host biha_turn.
- name: Convert the server
  when: inventory_hostname == biha_turn
  block:
    - name: Run the conversion
      ansible.builtin.include_tasks: bihactl.yml
      vars:
        biha_arguments: "{{ biha_conversion + ([] if biha_turn == biha_primaries[0] else ['--magic-string=-']) }}"
        biha_input: "{{ hostvars[biha_primaries[0]].biha_magic | default('') }}"

    - name: Install the unit at once, because Patroni no longer starts this server
      ansible.builtin.include_tasks: unit.yml

    - name: Start a server that is down after an interrupted run
      ansible.builtin.include_tasks: start.yml

    - name: Remember the magic string
      ansible.builtin.set_fact:
        biha_magic: "{{ (biha_result.stdout | from_json).magic_string }}"
      when: biha_turn == biha_primaries[0]
      no_log: true
