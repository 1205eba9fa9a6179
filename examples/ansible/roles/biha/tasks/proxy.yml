- name: Install the proxy's unit
  ansible.builtin.copy:
    src: /usr/share/biha/systemd/biha-proxy.service
    remote_src: true
    dest: /etc/systemd/system/biha-proxy.service
    mode: "0644"
  register: biha_proxy_unit

# A restart would close all connections, and the running proxy finds added members automatically.
- name: Write the options for the proxy's next start
  ansible.builtin.template:
    src: biha-proxy.j2
    dest: /etc/default/biha-proxy
    mode: "0644"

- name: Start the proxy
  ansible.builtin.systemd_service:
    name: biha-proxy
    enabled: true
    state: started
    daemon_reload: true
  when: not (ansible_check_mode and biha_proxy_unit is changed)
