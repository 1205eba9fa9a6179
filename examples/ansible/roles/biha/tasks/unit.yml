- name: Write the server's unit
  ansible.builtin.template:
    src: postgresql-biha.service.j2
    dest: /etc/systemd/system/{{ biha_unit }}.service
    mode: "0644"
  register: biha_unit_file

- name: Start the server at boot
  ansible.builtin.systemd_service:
    name: "{{ biha_unit }}"
    enabled: true
    daemon_reload: true
  when: not (ansible_check_mode and biha_unit_file is changed)
  register: biha_unit_state
