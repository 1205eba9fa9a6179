- name: Install PostgreSQL and biha
  when: biha_packages | length > 0
  block:
    - name: Look for a server in a unit of Debian's package
      ansible.builtin.command:
        argv: [sh, -c, '[ -e "$0" ] && grep -s /postgresql@ "/proc/$(head -n 1 "$0")/cgroup"', "{{ biha_pgdata }}/postmaster.pid"]
      register: biha_debian_unit
      changed_when: false
      failed_when: false
      check_mode: false

    - name: Require that no package restarts all servers at once
      ansible.builtin.assert:
        that: biha_debian_unit.rc != 0
        fail_msg: >-
          The server runs in a unit postgresql@, which an upgrade of PostgreSQL's package restarts. Either write "manual" into the
          cluster's start.conf and start it with pg_ctl, one node at a time, or leave biha_packages empty.
        quiet: true

    - name: Create the directories for the defaults of Debian's clusters and for needrestart
      ansible.builtin.file:
        path: "{{ item }}"
        state: directory
        mode: "0755"
      loop: [/etc/postgresql-common/createcluster.d, /etc/needrestart/conf.d]

    - name: Keep needrestart from restarting the servers of all hosts at once
      ansible.builtin.copy:
        dest: /etc/needrestart/conf.d/biha.conf
        content: "$nrconf{override_rc}{qr(^postgresql|^patroni)} = 0;\n"
        mode: "0644"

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
