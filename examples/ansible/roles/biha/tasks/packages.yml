# Installs biha_wanted, which lists names of packages and files.
- name: Update the package lists
  ansible.builtin.apt:
    update_cache: true
    cache_valid_time: 3600
    lock_timeout: 600
  changed_when: false

- name: Install the packages from the repositories
  ansible.builtin.apt:
    name: "{{ biha_wanted | reject('search', '[.]deb$') }}"
    state: "{{ biha_package_state | default('present') }}"
    lock_timeout: 600

- name: Copy the package files
  ansible.builtin.copy:
    src: "{{ item }}"
    dest: /var/cache/biha/
    mode: "0644"
    directory_mode: "0755"
  loop: "{{ biha_wanted | select('search', '[.]deb$') }}"
  register: biha_copies

- name: Install the package files
  ansible.builtin.apt:
    deb: /var/cache/biha/{{ item | basename }}
    lock_timeout: 600
  loop: "{{ biha_wanted | select('search', '[.]deb$') }}"
  when: not (ansible_check_mode and biha_copies is changed)
