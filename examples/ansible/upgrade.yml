# Installs the newest biha and the newest minor version of PostgreSQL, and restarts the nodes one at a time:
#   ansible-playbook -i inventory.yml upgrade.yml
- name: Upgrade the packages
  ansible.builtin.import_playbook: cluster.yml
  vars:
    biha_package_state: latest
