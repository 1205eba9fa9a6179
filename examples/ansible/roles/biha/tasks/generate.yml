# Runs "bihactl generate" with biha_arguments on a node, and registers biha_generated.
- name: Generate the configuration of {{ biha_arguments[0] }}
  ansible.builtin.command:
    argv: "{{ ['bihactl', 'generate'] + biha_arguments + ['--pgdata=' ~ hostvars[biha_first].biha_pgdata | default(biha_pgdata)] }}"
  delegate_to: "{{ biha_first }}"
  become: true
  become_user: "{{ hostvars[biha_first].biha_user | default(biha_user) }}"
  register: biha_generated
  changed_when: false
  check_mode: false
