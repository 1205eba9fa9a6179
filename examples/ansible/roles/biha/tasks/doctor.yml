- name: Run bihactl doctor
  ansible.builtin.command:
    argv: [bihactl, doctor, "--pgdata={{ biha_pgdata }}"]
  become: true
  become_user: "{{ biha_user }}"
  when: inventory_hostname == biha_first
  register: biha_doctor
  changed_when: false
  check_mode: false

- name: Show the findings
  ansible.builtin.debug:
    msg: "{{ biha_doctor.stdout_lines }}"
  when: inventory_hostname == biha_first
