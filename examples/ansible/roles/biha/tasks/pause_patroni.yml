- name: Read Patroni's configuration
  ansible.builtin.command:
    argv: [patronictl, -c, "{{ biha_patroni_file }}", show-config]
  become: true
  become_user: "{{ biha_user }}"
  register: biha_patroni
  changed_when: false
  # The configuration can have passwords.
  no_log: true

- name: Pause Patroni
  ansible.builtin.command:
    argv: [patronictl, -c, "{{ biha_patroni_file }}", pause, --wait]
  become: true
  become_user: "{{ biha_user }}"
  when: not (biha_patroni.stdout | from_yaml).pause | default(false)
  changed_when: true
