- name: Wait until the cluster has settled
  ansible.builtin.command:
    argv: [bihactl, status, --wait=300, --json, "--pgdata={{ biha_pgdata }}"]
  become: true
  become_user: "{{ biha_user }}"
  register: biha_settling
  changed_when: false
  check_mode: false

# Unlike a registered variable, this fact keeps its value on a host that skips these tasks.
- name: Remember the status
  ansible.builtin.set_fact:
    biha_status: "{{ biha_settling }}"
