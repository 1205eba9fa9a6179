# pg_ctl also stops a server that runs outside its unit, and systemd does not restart a server after a clean stop.
- name: Stop the server
  ansible.builtin.command:
    argv: ["{{ biha_bindir }}/pg_ctl", stop, --timeout=3600, "--pgdata={{ biha_pgdata }}"]
    removes: "{{ biha_pgdata }}/postmaster.pid"
  become: true
  become_user: "{{ biha_user }}"
