- name: Require all hosts of the cluster
  ansible.builtin.assert:
    that: ansible_play_hosts | sort == groups['biha'] | sort
    fail_msg: Do not use --limit, because the other hosts may already be a cluster.
    quiet: true

# A default retention could expire the backups of an existing repository.
- name: Require biha_settings and a retention for pgBackRest
  ansible.builtin.assert:
    that: biha_pgbackrest | length == 0 or biha_settings is defined and 'repo1-retention-full' in biha_pgbackrest
    fail_msg: >-
      biha_pgbackrest needs repo1-retention-full. It also needs biha_settings, to which the role adds the archive's parameters.
      "bihactl settings show" prints the present settings.
    quiet: true

- name: Find the existing nodes
  ansible.builtin.stat:
    path: "{{ biha_pgdata }}/pg_biha/biha.state"
    get_checksum: false
  become: true
  become_user: "{{ biha_inspecting_user }}"
  register: biha_state

- name: Read the major version of the existing data
  ansible.builtin.command:
    argv: [sh, -c, '[ ! -e "$0" ] || cat "$0"', "{{ biha_pgdata }}/PG_VERSION"]
  become: true
  become_user: "{{ biha_inspecting_user }}"
  register: biha_data_version
  changed_when: false
  check_mode: false

- name: Find a postgresql.conf outside the data directory
  ansible.builtin.stat:
    path: "{{ biha_config_file }}"
    get_checksum: false
  register: biha_config
  when: biha_config_file != ''
