- name: Inspect the hosts
  ansible.builtin.import_tasks: inspect.yml

- name: Require a confirmation
  ansible.builtin.assert:
    that: biha_leave | default(false) | bool and biha_service | bool
    fail_msg: >-
      This playbook needs biha_service. It ends automatic failover and the health checks of the load balancers. Connect the clients
      to the leader, and add: -e biha_leave=true
    quiet: true

- name: Find the standbys
  ansible.builtin.stat:
    path: "{{ biha_pgdata }}/standby.signal"
    get_checksum: false
  register: biha_signal

- name: Ask whether the unit is enabled
  ansible.builtin.command:
    argv: [find, /etc/systemd/system/multi-user.target.wants, -name, "{{ biha_unit }}.service"]
  register: biha_link
  changed_when: false
  check_mode: false

- name: Start a former leader that an interrupted run has stopped
  ansible.builtin.systemd_service:
    name: "{{ biha_unit }}"
    state: started
  when: biha_nodes | length == 0 and not biha_signal.stat.exists and biha_link.stdout != ''

- name: Skip a host that has left
  ansible.builtin.meta: end_host
  when: not biha_state.stat.exists

# A node that an interrupted run has removed or stopped gives no answer.
- name: Ask for the leader
  ansible.builtin.command:
    argv: [bihactl, status, --json, "--pgdata={{ biha_pgdata }}"]
  become: true
  become_user: "{{ biha_user }}"
  register: biha_before
  changed_when: false
  failed_when: false
  check_mode: false

- name: Remember whether this node remains
  ansible.builtin.set_fact:
    biha_remains: "{{ biha_nodes | length == 1 or biha_answer.writable | default(false) and biha_answer.leader_id == biha_node_id | int }}"
  vars:
    biha_answer: "{{ biha_before.stdout | default('{}', true) | from_json }}"

- name: Remove the nodes
  vars:
    biha_remaining: "{{ ansible_play_hosts | map('extract', hostvars) | selectattr('biha_remains') | map(attribute='inventory_hostname') }}"
  block:
    - name: Require a leader
      ansible.builtin.assert:
        that: biha_remaining | length == 1
        fail_msg: No leader accepts writes. See "bihactl status".
        quiet: true

    - name: Stop the rehearsals, which need the cluster
      ansible.builtin.systemd_service:
        name: biha-rehearsal.timer
        enabled: false
        state: stopped
      when: biha_pgbackrest | length > 0 and biha_mode == 'regular'

    - name: Make replication asynchronous, because the last follower of a synchronous cluster cannot be removed
      ansible.builtin.import_tasks: bihactl.yml
      vars:
        biha_arguments: [settings, set, biha.durability=async, biha.max_loss=off]
      when: biha_remains and biha_nodes | length > 1

    - name: Remove one node at a time, the referees first and the leader last
      ansible.builtin.include_tasks: removal.yml
      loop: "{{ (biha_referees + biha_nodes) | unique | select('in', biha_nodes) | reject('in', biha_remaining) + biha_remaining }}"
      loop_control:
        loop_var: biha_turn
