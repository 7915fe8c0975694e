---
# /usr/local/bin/consul as a link to Rostra. A file or link of another program in that place is never changed.
- name: Inspect the consul command
  ansible.builtin.stat:
    path: /usr/local/bin/consul
    get_checksum: false
    get_mime: false
    get_attributes: false
  register: rostra_consul_link

- name: Refuse to replace another consul command
  ansible.builtin.fail:
    msg: >-
      /usr/local/bin/consul is not a link to {{ rostra_program }}. Remove it when Consul no longer runs on this host,
      or set rostra_consul_command to false
  when:
    - rostra_wants_consul_link | bool
    - rostra_consul_link.stat.exists
    - rostra_consul_link.stat.lnk_target | default('') != rostra_program

- name: Link the consul command to Rostra
  ansible.builtin.file:
    src: "{{ rostra_program }}"
    dest: /usr/local/bin/consul
    state: link
    follow: false
    force: true # in check mode, the program may not be installed yet
  when: rostra_wants_consul_link | bool

- name: Remove the link
  ansible.builtin.file:
    path: /usr/local/bin/consul
    state: absent
  when:
    - not rostra_wants_consul_link | bool
    - rostra_consul_link.stat.lnk_target | default('') == rostra_program
