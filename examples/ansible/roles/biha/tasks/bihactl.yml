# Runs bihactl with biha_arguments and the standard input biha_input, and registers biha_result.
# The magic string and the client rules contain secrets. no_log hides errors too, so a separate task shows them.
- name: Run bihactl {{ biha_arguments[0] }}
  ansible.builtin.command:
    argv: "{{ ['bihactl'] + biha_arguments + ['--json', '--pgdata=' ~ biha_pgdata] }}"
    stdin: "{{ biha_input | default('') }}"
    # A command for the archive can contain variables for the server's shell.
    expand_argument_vars: false
  become: true
  become_user: "{{ biha_user }}"
  register: biha_result
  changed_when: (biha_result.stdout | default('{}', true) | from_json).changed | default(false)
  failed_when: false
  no_log: true

- name: Check the result of bihactl {{ biha_arguments[0] }}
  ansible.builtin.fail:
    msg: "{{ biha_result.stderr | default(biha_result.msg, true) }}"
  when: biha_result.rc | default(0) != 0
