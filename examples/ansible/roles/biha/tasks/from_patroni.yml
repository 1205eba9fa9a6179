- name: Inspect the hosts
  ansible.builtin.import_tasks: inspect.yml

- name: Require Patroni's servers, and no settings that would replace theirs
  ansible.builtin.assert:
    that:
      - biha_data_version.stdout == biha_postgresql_version | string
      - biha_service | bool
      - biha_settings is not defined
    fail_msg: >-
      Every host must have Patroni's data directory in biha_pgdata, with PostgreSQL {{ biha_postgresql_version }}, and biha_service.
      Remove biha_settings, because the conversion carries the settings over. Add a referee afterwards with cluster.yml.
    quiet: true

- name: Install biha
  ansible.builtin.import_tasks: install.yml

- name: End the check, because the dry runs need the package
  ansible.builtin.meta: end_play
  when: ansible_check_mode

- name: Let the conversion mark Patroni's file
  ansible.builtin.file:
    path: "{{ biha_patroni_file }}"
    owner: "{{ biha_user }}"

- name: Find the standbys
  ansible.builtin.stat:
    path: "{{ biha_pgdata }}/standby.signal"
    get_checksum: false
  register: biha_signal

- name: Find an interrupted conversion
  ansible.builtin.stat:
    path: "{{ biha_pgdata }}/from-patroni.unfinished"
    get_checksum: false
  register: biha_unfinished

- name: Convert the servers
  vars:
    # Every node of biha has standby.signal, so a repeated run begins with a node that is converted. If no conversion is complete,
    # the only node is the primary.
    biha_converted: >-
      {{ biha_hosts | selectattr('biha_state.stat.exists') | rejectattr('biha_unfinished.stat.exists') | map(attribute='inventory_hostname') }}
    biha_primaries: "{{ (biha_converted + biha_nodes)[:1] or biha_hosts | rejectattr('biha_signal.stat.exists') | map(attribute='inventory_hostname') }}"
    biha_conversion: >-
      {{ (['init', '--convert'] + (['--durability=' ~ biha_durability] if biha_durability else [])
          if inventory_hostname == biha_primaries[0] else ['add', '--convert-standby'])
         + ['--from-patroni=' ~ biha_patroni_file, '--bindir=' ~ biha_bindir] + biha_node_options + biha_conversion_options }}
  block:
    - name: Require one primary
      ansible.builtin.assert:
        that: biha_primaries | length == 1
        fail_msg: Exactly one server must lack standby.signal. Check the cluster with "patronictl list".
        quiet: true

    - name: Make a dry run on every member
      ansible.builtin.import_tasks: bihactl.yml
      vars:
        biha_arguments: "{{ biha_conversion + ['--dry-run'] }}"
      when: biha_nodes | length == 0

    - name: Show the warnings of the dry run
      ansible.builtin.debug:
        msg: "{{ biha_result.stderr_lines }}"
      when: biha_nodes | length == 0

    - name: Require that no standby is delayed
      ansible.builtin.assert:
        that: not (biha_result.stdout | from_json).delayed | default(false)
        fail_msg: >-
          The playbook must query this standby, which replays the creation of biha's roles only after its recovery_min_apply_delay.
          Remove the delay, and set it again after the conversion.
        quiet: true
      when: biha_nodes | length == 0

    - name: Pause Patroni
      ansible.builtin.import_tasks: pause_patroni.yml
      when: biha_nodes | length == 0 and inventory_hostname == biha_primaries[0]

    - name: Convert the primary, and then one standby at a time
      ansible.builtin.include_tasks: conversion.yml
      loop: "{{ (biha_primaries + groups['biha']) | unique }}"
      loop_control:
        loop_var: biha_turn

- name: Keep Patroni from starting at boot
  ansible.builtin.systemd_service:
    name: "{{ biha_patroni_unit }}"
    enabled: false

- name: Wait for the cluster
  ansible.builtin.import_tasks: settle.yml

- name: Move the servers into their units
  ansible.builtin.import_tasks: supervise.yml

- name: Examine the cluster
  ansible.builtin.import_tasks: doctor.yml
