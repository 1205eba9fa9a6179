- name: Generate the file
  ansible.builtin.import_tasks: generate.yml
  vars:
    biha_arguments:
      - pgbouncer
      - --pool-mode={{ biha_pgbouncer_pool_mode }}
      - --pgbouncer-version={{ ansible_facts.packages.pgbouncer[0].version | regex_search('[0-9]+[.][0-9]+') }}

- name: Configure PgBouncer
  ansible.builtin.copy:
    dest: /etc/pgbouncer/pgbouncer.ini
    content: "{{ biha_generated.stdout }}\n"
    owner: postgres
    mode: "0640"
    backup: true
  notify: Restart PgBouncer

- name: Write PgBouncer's users
  ansible.builtin.template:
    src: userlist.txt.j2
    dest: /etc/pgbouncer/userlist.txt
    owner: postgres
    mode: "0600"
  no_log: true
  notify: Reload PgBouncer

- name: Start PgBouncer
  ansible.builtin.systemd_service:
    name: pgbouncer
    enabled: true
    state: started
