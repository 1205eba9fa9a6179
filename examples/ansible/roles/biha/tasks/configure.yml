- name: Prepare the repository
  ansible.builtin.include_tasks: repository.yml
  when: biha_pgbackrest | length > 0 and biha_mode == 'regular'

# On the leader's host, the server's user is a superuser without a password.
- name: Replace the cluster parameters and client rules
  ansible.builtin.import_tasks: bihactl.yml
  vars:
    biha_arguments: [settings, apply, --file=-]
    biha_input: "{{ biha_all_settings }}"
  when: biha_settings is defined and biha_leads

- name: Compare the cluster parameters and client rules
  ansible.builtin.command:
    argv: [bihactl, settings, apply, --file=-, --dry-run, --json, "--pgdata={{ biha_pgdata }}"]
    stdin: "{{ biha_all_settings }}"
  become: true
  become_user: "{{ biha_user }}"
  when: ansible_check_mode and biha_settings is defined and biha_leads
  register: biha_comparison
  changed_when: (biha_comparison.stdout | default('{}', true) | from_json).changes | default([]) | length > 0
  failed_when: false
  check_mode: false
  no_log: true

- name: Check the result of the comparison
  ansible.builtin.fail:
    msg: "{{ biha_comparison.stderr | default(biha_comparison.msg, true) }}"
  when: biha_comparison.rc | default(0) != 0

- name: Restart the servers on which a setting waits for that, one at a time
  ansible.builtin.import_tasks: bihactl.yml
  vars:
    biha_arguments: [restart, --rolling, --if-pending]
  when: biha_settings is defined and inventory_hostname == biha_first

- name: Schedule the backups
  ansible.builtin.include_tasks: backups.yml
  when: biha_pgbackrest | length > 0 and biha_mode == 'regular'
