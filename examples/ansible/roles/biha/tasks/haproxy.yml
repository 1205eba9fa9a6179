- name: Generate the file
  ansible.builtin.import_tasks: generate.yml
  vars:
    biha_arguments: [haproxy]

- name: Configure HAProxy
  ansible.builtin.copy:
    dest: /etc/haproxy/haproxy.cfg
    content: "{{ biha_generated.stdout }}\n"
    mode: "0644"
    backup: true
    validate: haproxy -c -f %s
  notify: Reload HAProxy

- name: Start HAProxy
  ansible.builtin.systemd_service:
    name: haproxy
    enabled: true
    state: started
