# Creates a biha cluster or adds the hosts that are not nodes yet, and applies the settings:
#   ansible-playbook -i inventory.yml cluster.yml
- name: Create a biha cluster
  hosts: biha
  gather_facts: false
  # A host that cannot be reached may have the only copy of the data.
  any_errors_fatal: true
  become: true
  become_user: "{{ biha_user }}"
  vars:
    biha_options:
      - --if-not-exists
      - --json
      - --start
      - --pgdata={{ biha_pgdata }}
      - --biha-node-id={{ biha_node_id }}
      - --host={{ biha_host }}
      - --port={{ biha_port }}
    # "init" creates an empty cluster in an empty directory, so it must run on an existing node if there is one.
    biha_nodes: "{{ ansible_play_hosts | map('extract', hostvars) | selectattr('biha_state.stat.exists') | map(attribute='inventory_hostname') }}"
    biha_first: "{{ (biha_nodes + ansible_play_hosts) | first }}"

  tasks:
    - name: Require all hosts of the cluster
      ansible.builtin.assert:
        that: ansible_play_hosts | sort == groups['biha'] | sort
        fail_msg: Do not use --limit, because the other hosts may already be a cluster.
        quiet: true

    - name: Find the existing nodes
      ansible.builtin.stat:
        path: "{{ biha_pgdata }}/pg_biha/biha.state"
        get_checksum: false
      register: biha_state

    # The magic string contains the cluster's secrets. no_log hides errors too, so a separate task shows them.
    - name: Create the first node, or get the magic string from an existing node
      ansible.builtin.command:
        argv: "{{ ['bihactl', 'init', '--durability=' ~ biha_durability] + biha_options }}"
      when: inventory_hostname == biha_first
      register: biha_init
      changed_when: (biha_init.stdout | default('{}', true) | from_json).changed | default(false)
      failed_when: false
      no_log: true

    - name: Check the first node
      ansible.builtin.fail:
        msg: "{{ biha_init.stderr | default(biha_init.msg, true) }}"
      when: biha_init.rc | default(0) != 0

    - name: Add the other nodes
      ansible.builtin.command:
        argv: "{{ ['bihactl', 'add', '--magic-string=-'] + biha_options }}"
        stdin: "{{ (hostvars[biha_first].biha_init.stdout | from_json).magic_string }}"
      when: inventory_hostname != biha_first
      throttle: 1
      register: biha_add
      changed_when: (biha_add.stdout | default('{}', true) | from_json).changed | default(false)
      failed_when: false
      no_log: true

    - name: Check the other nodes
      ansible.builtin.fail:
        msg: "{{ biha_add.stderr | default(biha_add.msg, true) }}"
      when: biha_add.rc | default(0) != 0

    - name: Wait until the cluster has settled
      ansible.builtin.command:
        argv: [bihactl, status, --wait=300, "--pgdata={{ biha_pgdata }}"]
      changed_when: false

- name: Configure the cluster
  hosts: biha
  gather_facts: false
  any_errors_fatal: true
  become: true
  become_user: "{{ biha_user }}"
  tasks:
    - name: Apply the settings on the leader, where the server's user is a superuser without a password
      when: biha_settings is defined
      block:
        - name: Find the leader
          ansible.builtin.command:
            argv: [bihactl, status, --json, "--pgdata={{ biha_pgdata }}"]
          run_once: true
          register: biha_status
          changed_when: false

        # Rules may contain passwords. no_log hides errors too, so a separate task shows them.
        - name: Replace the cluster parameters and client rules
          ansible.builtin.command:
            argv: [bihactl, settings, apply, --file=-, --json, "--pgdata={{ biha_pgdata }}"]
            stdin: "{{ biha_settings }}"
          when: biha_node_id | int == (biha_status.stdout | from_json).leader_id
          register: biha_apply
          changed_when: (biha_apply.stdout | default('{}', true) | from_json).changed | default(false)
          failed_when: false
          no_log: true

        - name: Check the settings
          ansible.builtin.fail:
            msg: "{{ biha_apply.stderr | default(biha_apply.msg, true) }}"
          when: biha_apply.rc | default(0) != 0

        - name: Restart the servers on which a setting waits for that, one at a time
          ansible.builtin.command:
            argv: [bihactl, restart, --rolling, --if-pending, --json, "--pgdata={{ biha_pgdata }}"]
          run_once: true
          register: biha_restart
          changed_when: (biha_restart.stdout | default('{}', true) | from_json).changed | default(false)
