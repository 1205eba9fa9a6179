biha_unit: postgresql-biha

biha_hosts: "{{ groups['biha'] | map('extract', hostvars) }}"
biha_referees: "{{ biha_hosts | selectattr('biha_mode', 'defined') | rejectattr('biha_mode', 'eq', 'regular') | map(attribute='inventory_hostname') }}"
biha_data_nodes: "{{ groups['biha'] | reject('in', biha_referees) }}"
# The hosts that were nodes when the playbook began.
biha_nodes: "{{ biha_hosts | selectattr('biha_state.stat.exists') | map(attribute='inventory_hostname') }}"
# "init" creates an empty cluster in an empty directory, so it must run on an existing node if there is one.
biha_first: "{{ (biha_nodes | reject('in', biha_referees) + biha_data_nodes) | first }}"

# settle.yml registers biha_status.
biha_leader_id: "{{ (biha_status.stdout | from_json).leader_id }}"
biha_leads: "{{ biha_node_id | int == biha_leader_id | int }}"

# A node that was added after a conversion has its files in the data directory.
biha_config_options: "{{ ['--config-file=' ~ biha_config_file] if biha_config.stat.exists | default(false) else [] }}"
biha_node_options: "{{ ['--if-not-exists', '--biha-node-id=' ~ biha_node_id, '--host=' ~ biha_host] + biha_config_options }}"
biha_creation_options: >-
  {{ biha_node_options + ['--port=' ~ biha_port]
     + (['--http-listen=' ~ biha_http_listen] if biha_http_listen else [])
     + (['--listen-addresses=' ~ biha_listen_addresses] if biha_listen_addresses else [])
     + (['--bindir=' ~ biha_bindir] if biha_service | bool else ['--start']) }}

biha_archive_command: pgbackrest --stanza={{ biha_stanza }} archive-push %p
biha_restore_command: pgbackrest --stanza={{ biha_stanza }} --pg1-path="$PWD" archive-get %f %p
biha_archive_settings: |
  archive_mode = on
  archive_timeout = '1min'
  archive_command = '{{ biha_archive_command }}'
  restore_command = '{{ biha_restore_command }}'
biha_all_settings: "{{ (biha_archive_settings if biha_pgbackrest else '') ~ biha_settings }}"

# The server's user does not exist before the installation. Without a service, the role needs no root.
biha_inspecting_user: "{{ 'root' if biha_service | bool else biha_user }}"
biha_psql: ["{{ biha_bindir }}/psql", -XAt, "--host={{ biha_socket_directory }}", "--port={{ biha_port }}", --dbname=biha_db, --command]
