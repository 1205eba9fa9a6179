# The decisions rest on the running processes, so a repeated run finishes the work of an interrupted run.
- name: Install the unit
  ansible.builtin.import_tasks: unit.yml

# After a conversion or a major upgrade, the server runs outside the unit.
- name: Move the servers into their units, the leader last
  ansible.builtin.include_tasks: hand_over.yml
  loop: "{{ biha_outside | rejectattr('biha_node_id', 'in', biha_leader_ids) | map(attribute='inventory_hostname')
    + biha_outside | selectattr('biha_node_id', 'in', biha_leader_ids) | map(attribute='inventory_hostname') }}"
  loop_control:
    loop_var: biha_turn
  vars:
    biha_leader_ids: "{{ [biha_leader_id | int, biha_leader_id | string] }}"
    biha_outside: "{{ ansible_play_hosts | map('extract', hostvars) | rejectattr('biha_unit_state.status.ActiveState', 'eq', 'active') }}"
  when: not ansible_check_mode

- name: Look for replaced programs in the running server
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - grep -E '/(postgres|biha[.]so) [(]deleted[)]$' "/proc/$(head -n 1 "$0")/maps"
      - "{{ biha_pgdata }}/postmaster.pid"
  register: biha_replaced
  changed_when: false
  failed_when: biha_replaced.rc > 1
  check_mode: false

- name: Restart the servers with the installed programs
  ansible.builtin.import_tasks: bihactl.yml
  vars:
    biha_arguments: [restart, --rolling]
  when:
    - inventory_hostname == biha_first
    - ansible_play_hosts | map('extract', hostvars, ['biha_replaced', 'rc']) | min == 0

- name: Wait for the cluster
  ansible.builtin.import_tasks: settle.yml

- name: Look for outdated SQL objects of biha
  ansible.builtin.command:
    argv: "{{ biha_psql + [\"SELECT installed_version <> default_version FROM pg_available_extensions WHERE name = 'biha'\"] }}"
  become: true
  become_user: "{{ biha_user }}"
  when: biha_leads
  register: biha_outdated
  changed_when: false
  check_mode: false

- name: Update the SQL objects of biha
  ansible.builtin.command:
    argv: "{{ biha_psql + ['ALTER EXTENSION biha UPDATE'] }}"
  become: true
  become_user: "{{ biha_user }}"
  when: biha_leads and biha_outdated.stdout == 't'
  changed_when: true
