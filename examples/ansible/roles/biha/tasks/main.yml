- name: Inspect the hosts
  ansible.builtin.import_tasks: inspect.yml

- name: Require the major version of the existing data
  ansible.builtin.assert:
    that: biha_data_version.stdout in ['', biha_postgresql_version | string]
    fail_msg: The data directory has PostgreSQL {{ biha_data_version.stdout }}. Correct biha_postgresql_version, or run major-upgrade.yml.
    quiet: true
  when: biha_service | bool

# Load balancers would send the writes to a new, empty cluster.
- name: Require an existing data node, or hosts without any data
  ansible.builtin.assert:
    that: biha_first in biha_nodes or biha_data_version.stdout == ''
    fail_msg: This host has a database, but no host is a data node of biha. Convert the server that has the data, or move its directory away.
    quiet: true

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
