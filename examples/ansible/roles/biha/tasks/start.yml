# Starts the server in its unit, unless the server already runs there or elsewhere.
- name: Look for a running server
  ansible.builtin.command:
    argv: ["{{ biha_bindir }}/pg_ctl", status, "--pgdata={{ biha_pgdata }}"]
  become: true
  become_user: "{{ biha_user }}"
  register: biha_server
  changed_when: false
  # Status 3 means that no server runs.
  failed_when: biha_server.rc not in [0, 3]

- name: Install the unit
  ansible.builtin.include_tasks: unit.yml
  when: biha_server.rc == 3

- name: Start the unit
  ansible.builtin.systemd_service:
    name: "{{ biha_unit }}"
    state: started
  when: biha_server.rc == 3
