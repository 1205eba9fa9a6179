- name: Reload HAProxy
  ansible.builtin.systemd_service:
    name: haproxy
    state: reloaded

# A reload does not change the listen address.
- name: Restart PgBouncer
  ansible.builtin.systemd_service:
    name: pgbouncer
    state: restarted

- name: Reload PgBouncer
  ansible.builtin.systemd_service:
    name: pgbouncer
    state: reloaded
