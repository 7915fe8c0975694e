---
- name: Validate the sites
  ansible.builtin.import_tasks: sites.yml

- name: Inspect the host
  ansible.builtin.command:
    argv:
      - /usr/bin/python3
      - -c
      - |
        import glob, grp, hashlib, json, os, pwd, shutil, sys
        from importlib.util import find_spec
        place = sys.argv[1]
        while not os.path.exists(place):
            place = os.path.dirname(place)
        try:
            anchors = json.load(open(sys.argv[1] + "/tls/trust.json"))["anchors_pem"]
        except (OSError, ValueError, KeyError):
            anchors = []
        try:
            user = pwd.getpwnam(sys.argv[3])
            account = [grp.getgrgid(user.pw_gid).gr_name, user.pw_dir, user.pw_shell]
        except KeyError:
            account = []
        units = {}
        for path in glob.glob("/etc/systemd/system/rostra*.service"):
            found = os.lstat(path)
            if (found.st_mode, found.st_uid, found.st_gid) == (0o100644, 0, 0):
                units[os.path.basename(path)] = hashlib.sha256(open(path, "rb").read()).hexdigest()
        print(json.dumps({
            "account": account,
            "units": units,
            "anchors": [hashlib.sha256(pem.strip().encode()).hexdigest() for pem in anchors],
            "python": "%d.%d" % sys.version_info[:2],
            "is_new_enough": sys.version_info >= (3, 11),
            "free_mb": shutil.disk_usage(place).free // 2**20,
            "has_venv": find_spec("ensurepip") is not None,
            "has_nft": os.path.exists("/usr/sbin/nft"),
            "has_systemd": os.path.isdir("/run/systemd/system"),
            "has_package": os.path.exists("/usr/lib/systemd/system/rostra.service"),
            "has_own_unit": os.path.exists("/etc/systemd/system/rostra.service"),
            "has_version": os.path.exists(sys.argv[2]),
            "has_rules": os.path.exists("/etc/systemd/system/rostra-firewall.service"),
        }))
      - "{{ rostra_data_dir }}"
      - "{{ rostra_install_dir }}/{{ rostra_version }}/complete"
      - "{{ rostra_user }}"
  register: rostra_looked
  changed_when: false
  check_mode: false

- name: Validate the inventory and the host
  ansible.builtin.assert:
    that: rostra_problems | length == 0
    quiet: true
    fail_msg: "{{ inventory_hostname }}: {{ rostra_problems | join('; ') }}"
  vars:
    rostra_problems: "{{ lookup('ansible.builtin.template', 'problems.j2') | default('', true) | split('\n') | map('trim') | select | list }}"
