- name: Write the units of the backup and the rehearsal
  ansible.builtin.template:
    src: "{{ item }}.j2"
    dest: /etc/systemd/system/{{ item }}
    mode: "0644"
  loop: [biha-backup.service, biha-backup.timer, biha-rehearsal.service, biha-rehearsal.timer]
  register: biha_backup_units

- name: Enable the backup on every node, and the rehearsal on one node
  ansible.builtin.systemd_service:
    name: "{{ item.timer }}"
    enabled: "{{ item.runs }}"
    state: "{{ 'started' if item.runs else 'stopped' }}"
    daemon_reload: true
  loop:
    - {timer: biha-backup.timer, runs: true}
    - {timer: biha-rehearsal.timer, runs: "{{ inventory_hostname == biha_rehearsal_host }}"}
  when: not (ansible_check_mode and biha_backup_units is changed)

- name: Find the leader after the restarts
  ansible.builtin.import_tasks: settle.yml

- name: Take the first backup of this major version
  when: biha_leads and not ansible_check_mode
  become: true
  become_user: "{{ biha_user }}"
  block:
    - name: List the backups
      ansible.builtin.command:
        argv: [pgbackrest, "--stanza={{ biha_stanza }}", --output=json, info]
      register: biha_stanza_info
      changed_when: false

    - name: Take a full backup
      ansible.builtin.command:
        argv: [pgbackrest, "--stanza={{ biha_stanza }}", --type=full, backup]
      vars:
        biha_listing: "{{ (biha_stanza_info.stdout | from_json)[0] }}"
      when: biha_listing.db[-1].id not in biha_listing.backup | map(attribute='database.id')
      changed_when: true
