---
# Registers rostra_offline_start for rostra.json.j2. `offline_start.mesh` puts keys on disk, so only a new host gets it by
# default. Any other host keeps its value. Releases before the setting refuse it.
- name: Find this host's default for offline_start.mesh
  ansible.builtin.command:
    argv:
      - /usr/bin/python3
      - -c
      - |
        import json, os, subprocess, sys
        program, config_dir, data_dir = sys.argv[1:]
        try:
            mesh = json.load(open(config_dir + "/rostra.json"))["offline_start"]["mesh"]
        except FileNotFoundError:
            mesh = None if os.path.exists(data_dir + "/node-id") else True
        except (ValueError, KeyError, TypeError):
            mesh = None
        validate = [program, "validate", "-config-format=json", "/dev/stdin"]
        tried = subprocess.run(validate, input=b'{"offline_start": {}}', capture_output=True)
        print(json.dumps({"mesh": mesh, "is_supported": b"offline_start" not in tried.stdout + tried.stderr}))
      - "{{ rostra_program }}"
      - "{{ rostra_config_dir }}"
      - "{{ rostra_data_dir }}"
  register: rostra_offline_start
  changed_when: false
  check_mode: false
