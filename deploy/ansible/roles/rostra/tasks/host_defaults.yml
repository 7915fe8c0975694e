---
# Registers rostra_host_defaults for rostra.json.j2: the settings that only a new host gets by default, because an upgrade
# must not put keys on disk, change the headers or reads that applications get, or remove nodes. Any other host keeps its values.
# A setting that the installed release would refuse is left out.
- name: Find this host's default settings
  ansible.builtin.command:
    argv:
      - "{{ rostra_own_python }}"
      - -IBc
      - |
        import json, os, subprocess, sys
        program, config_dir, data_dir = sys.argv[1:]
        settings = [("offline_start", "mesh"), ("offline_start", "http"), ("proxy", "replace_forwarded_headers")]
        validate = [program, "validate", "-config-format=json", "/dev/stdin"]
        found = {}
        for block, key in settings:
            tried = subprocess.run(validate, input=json.dumps({block: {key: True}}), capture_output=True, text=True)
            if block in tried.stdout + tried.stderr:
                continue
            try:
                found[key] = json.load(open(config_dir + "/rostra.json"))[block][key]
            except FileNotFoundError:
                found[key] = None if os.path.exists(data_dir + "/node-id") else True
            except (ValueError, KeyError, TypeError):
                found[key] = None
        try:
            found["reconnect_timeout"] = json.load(open(config_dir + "/rostra.json"))["reconnect_timeout"]
        except FileNotFoundError:
            if os.path.exists(data_dir + "/node-id"):
                found["reconnect_timeout"] = None
        except (ValueError, KeyError, TypeError):
            found["reconnect_timeout"] = None
        print(json.dumps(found))
      - "{{ rostra_program }}"
      - "{{ rostra_config_dir }}"
      - "{{ rostra_data_dir }}"
  register: rostra_host_defaults
  changed_when: false
  check_mode: false
