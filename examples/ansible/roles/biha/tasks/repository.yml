- name: Look for another configuration of pgBackRest
  ansible.builtin.stat:
    path: /etc/pgbackrest/pgbackrest.conf
    get_checksum: false
  register: biha_other_pgbackrest

- name: Require that pgBackRest reads the role's file
  ansible.builtin.assert:
    that: not biha_other_pgbackrest.stat.exists
    fail_msg: pgBackRest prefers /etc/pgbackrest/pgbackrest.conf to the role's file. Move its options into biha_pgbackrest, and remove it.
    quiet: true

- name: Configure pgBackRest
  ansible.builtin.template:
    src: pgbackrest.conf.j2
    dest: /etc/pgbackrest.conf
    group: "{{ biha_user }}"
    mode: "0640"
    backup: true
  # The file can have the keys of an object store.
  no_log: true

- name: Prepare the stanza
  when: biha_leads and not ansible_check_mode
  become: true
  become_user: "{{ biha_user }}"
  block:
    - name: Read the stanza
      ansible.builtin.command:
        argv: [pgbackrest, "--stanza={{ biha_stanza }}", --output=json, info]
      register: biha_stanza_info
      changed_when: false

    # stanza-create refuses a stanza that belongs to another cluster. Only major_upgrade.yml may run stanza-upgrade, which would adopt it.
    - name: Create the stanza
      ansible.builtin.command:
        argv: [pgbackrest, "--stanza={{ biha_stanza }}", stanza-create]
      changed_when: (biha_stanza_info.stdout | from_json)[0].db | length == 0
