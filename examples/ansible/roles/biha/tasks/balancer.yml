- name: Require a known load balancer, and the nodes' health checks
  ansible.builtin.assert:
    that: biha_balancer in ['proxy', 'haproxy'] and biha_hosts | selectattr('biha_http_listen', 'undefined') | length == 0
    fail_msg: biha_balancer must be proxy or haproxy, and every node needs biha_http_listen.
    quiet: true

- name: Install the packages of a load balancer
  ansible.builtin.import_tasks: packages.yml
  vars:
    biha_wanted: >-
      {{ (['haproxy'] if biha_balancer == 'haproxy' else biha_proxy_packages) + (['pgbouncer'] if biha_pgbouncer_users else []) }}

- name: List the installed packages
  ansible.builtin.package_facts:

- name: Look for the proxy's unit in its package
  ansible.builtin.stat:
    path: /usr/share/biha/systemd/biha-proxy.service
    get_checksum: false
  register: biha_packaged_unit

- name: End the check if the cluster or a package is missing
  ansible.builtin.meta: end_host
  when: >-
    ansible_check_mode and (biha_nodes | length == 0 or biha_copies is changed
    or biha_balancer == 'proxy' and not biha_packaged_unit.stat.exists
    or biha_balancer == 'haproxy' and 'haproxy' not in ansible_facts.packages
    or biha_pgbouncer_users | length > 0 and 'pgbouncer' not in ansible_facts.packages)

- name: Set up the load balancer
  ansible.builtin.include_tasks: "{{ biha_balancer }}.yml"

- name: Set up PgBouncer
  ansible.builtin.include_tasks: pgbouncer.yml
  when: biha_pgbouncer_users | length > 0
