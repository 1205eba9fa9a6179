- name: Inspect the hosts
  ansible.builtin.import_tasks: inspect.yml

- name: Require a complete cluster in the role's layout
  ansible.builtin.assert:
    that: biha_state.stat.exists and biha_service | bool and not biha_config_options
    fail_msg: Every host must be a node, with biha_service and without biha_config_file. Run cluster.yml first, or "bihactl upgrade" by hand.
    quiet: true

- name: Install the new version
  ansible.builtin.import_tasks: install.yml

# While an upgrade is interrupted, no node may lead. A repeated command resumes without the leader's options.
- name: Find the leader
  ansible.builtin.command:
    argv: [bihactl, status, --json, "--pgdata={{ biha_pgdata }}"]
  become: true
  become_user: "{{ biha_user }}"
  register: biha_before
  changed_when: false
  failed_when: false

- name: Upgrade the nodes
  when: not ansible_check_mode
  vars:
    biha_seen_leader: "{{ (biha_before.stdout | default('{}', true) | from_json).leader_id | default(none) }}"
    biha_archive_options: ["--archive-command={{ biha_archive_command }}", "--restore-command={{ biha_restore_command }}", --accept=archive:shared]
    biha_leader_options: "{{ biha_upgrade_options + (biha_archive_options if biha_pgbackrest else []) }}"
    biha_upgrade: "{{ ['upgrade', '--to-bindir=' ~ biha_bindir] + (biha_leader_options if biha_seen_leader == biha_node_id | int else []) }}"
  block:
    - name: Make a dry run on every host
      ansible.builtin.import_tasks: bihactl.yml
      vars:
        biha_arguments: "{{ biha_upgrade + ['--dry-run'] }}"
      when: biha_seen_leader is not none and biha_hosts | selectattr('biha_data_version.stdout', 'eq', biha_postgresql_version | string) | length == 0

    # The commands wait for each other, and Ansible runs only five hosts at a time. They also survive a lost connection this way.
    - name: Start the upgrade on every host
      ansible.builtin.command:
        argv: "{{ ['bihactl'] + biha_upgrade + ['--wait=600', '--json', '--pgdata=' ~ biha_pgdata] }}"
        expand_argument_vars: false
      become: true
      become_user: "{{ biha_user }}"
      async: 86400
      poll: 0
      register: biha_job
      changed_when: false

    - name: Wait for the upgrade
      ansible.builtin.async_status:
        jid: "{{ biha_job.ansible_job_id }}"
      become: true
      become_user: "{{ biha_user }}"
      register: biha_upgraded
      until: biha_upgraded is finished
      retries: 17280
      delay: 5
      changed_when: (biha_upgraded.stdout | default('{}', true) | from_json).changed | default(false)

    - name: Make the unit start the new programs
      ansible.builtin.import_tasks: unit.yml

    - name: Start a server that an interrupted run has stopped
      ansible.builtin.import_tasks: start.yml

    - name: Wait for the cluster
      ansible.builtin.import_tasks: settle.yml

    - name: Upgrade the stanza
      ansible.builtin.command:
        argv: [pgbackrest, "--stanza={{ biha_stanza }}", stanza-upgrade]
      become: true
      become_user: "{{ biha_user }}"
      when: biha_pgbackrest | length > 0 and biha_leads
      changed_when: biha_upgraded is changed

    - name: Move the servers into their units
      ansible.builtin.import_tasks: supervise.yml

    - name: End the remaining task that concerns this node's unit
      ansible.builtin.import_tasks: bihactl.yml
      vars:
        biha_subject: "{{ biha_postgresql_version }}/unit:{{ biha_node_id }}"
        biha_arguments: [acknowledge, "--subject={{ biha_subject }}"]
      when: biha_subject in (hostvars[biha_first].biha_status.stdout | from_json).problem_list | map(attribute='subject')

    - name: Take a backup of the new version
      ansible.builtin.include_tasks: backups.yml
      when: biha_pgbackrest | length > 0 and biha_mode == 'regular'

    - name: Examine the cluster
      ansible.builtin.import_tasks: doctor.yml
