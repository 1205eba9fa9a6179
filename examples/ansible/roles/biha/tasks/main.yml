- name: Inspect the hosts
  ansible.builtin.import_tasks: inspect.yml

- name: Require the major version of the existing data
  ansible.builtin.assert:
    that: biha_data_version.stdout in ['', biha_postgresql_version | string]
    fail_msg: The data directory has PostgreSQL {{ biha_data_version.stdout }}. Correct biha_postgresql_version, or run major-upgrade.yml.
    quiet: true
  when: biha_service | bool

- name: Install the packages
  ansible.builtin.import_tasks: install.yml

- name: Create the nodes
  ansible.builtin.import_tasks: create.yml

- name: Run the servers with their units and the installed programs
  ansible.builtin.import_tasks: supervise.yml
  when: biha_service | bool

- name: Configure the cluster
  ansible.builtin.import_tasks: configure.yml

- name: Examine the cluster
  ansible.builtin.import_tasks: doctor.yml
  when: biha_service | bool
