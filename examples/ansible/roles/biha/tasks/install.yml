- name: Install PostgreSQL and biha
  when: biha_packages | length > 0
  block:
    - name: Create the directory for the defaults of Debian's clusters
      ansible.builtin.file:
        path: /etc/postgresql-common/createcluster.d
        state: directory
        mode: "0755"

    - name: Keep the package from creating an empty cluster on the node's port
      ansible.builtin.copy:
        dest: /etc/postgresql-common/createcluster.d/biha.conf
        content: "create_main_cluster = false\n"
        mode: "0644"

    # Ansible needs acl in order to run a module as another ordinary user.
    - name: Install the packages of a node
      ansible.builtin.import_tasks: packages.yml
      vars:
        biha_wanted: >-
          {{ ['acl'] + (['postgresql-' ~ biha_postgresql_version] if biha_bindir.startswith('/usr/lib/postgresql/') else [])
             + (['pgbackrest'] if biha_pgbackrest and biha_mode == 'regular' else []) + biha_packages }}
