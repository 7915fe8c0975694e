#!/usr/bin/python
"""Save a snapshot of the servers' state to a file, or restore one."""

from __future__ import annotations

DOCUMENTATION = r"""
module: rostra_snapshot
short_description: Save and restore the state of the servers
version_added: 0.2.0
description:
  - Saves all that users have in the cluster in a file on the host, or puts what is in such a file in its place.
  - A file gets its name once it is whole and was restored as a trial. It has every value, and is for its owner alone.
  - Nothing changes where the file and the cluster are the same.
  - The program C(rostra) on the host does the work.
author:
  - The authors of Rostra (@rostra)
options:
  path:
    description: The file.
    type: path
    required: true
  state:
    description: Whether the file is to be as the cluster is, or the cluster as the file.
    type: str
    choices: [saved, restored]
    default: saved
  keep:
    description: Parts of the present state that a restore leaves as they are.
    type: list
    elements: str
    choices: [acl, ca, operator]
    default: []
  force:
    description: Restore even if that undoes revocations, or other changes at a linked site.
    type: bool
    default: false
  program:
    description: The program, as a name on the path or as a path.
    type: path
    default: rostra
extends_documentation_fragment:
  - rostra.rostra.api
attributes:
  check_mode:
    support: full
    description: Reports what would change. The file is read and verified.
  diff_mode:
    support: full
    description: Names what a restore would add, remove and change, or what is new since the last save.
"""

EXAMPLES = r"""
- name: Save
  rostra.rostra.rostra_snapshot:
    path: /var/backups/rostra.snap
    token_file: /etc/rostra/management-token

- name: Restore the keys and services, but leave tokens and policies as they are
  rostra.rostra.rostra_snapshot:
    path: /var/backups/rostra.snap
    state: restored
    keep: [acl]
    token_file: /etc/rostra/management-token
"""

RETURN = r"""
differences:
  description: What a restore of the file would have changed before, a line for each thing. Long lists are cut.
  returned: where there was a file
  type: list
  elements: str
"""

import os

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.rostra.rostra.plugins.module_utils.api import ARGUMENTS


def main():
    module = AnsibleModule(
        argument_spec={
            **ARGUMENTS,
            "path": {"type": "path", "required": True},
            "state": {"type": "str", "choices": ["saved", "restored"], "default": "saved"},
            "keep": {"type": "list", "elements": "str", "choices": ["acl", "ca", "operator"], "default": []},
            "force": {"type": "bool", "default": False},
            "program": {"type": "path", "default": "rostra"},
        },
        supports_check_mode=True,
    )
    given = module.params
    path = given["path"]
    is_save = given["state"] == "saved"
    program = module.get_bin_path(os.path.basename(given["program"]), True, [os.path.dirname(given["program"])])
    # A token on the command line would be seen by everybody on the host.
    told = {"ADDR": given["address"], "TOKEN": given["token"], "TOKEN_FILE": given["token_file"]}
    if given["token"]:  # it wins over token_file, whereas for the command a file wins
        told["TOKEN_FILE"] = ""
    module.run_command_environ_update = {f"ROSTRA_HTTP_{name}": value or "" for name, value in told.items()}
    module.run_command_environ_update["CONSUL_CACERT"] = given["ca_file"] or ""

    def run(*words):
        """Run `rostra snapshot`. Return its description of the file, or None and the error."""
        status, out, err = module.run_command([program, "snapshot", *words, path])
        return (None, " ".join(err.split())) if status else (out, "")

    keep = [f"-keep={','.join(given['keep'])}"] if given["keep"] else []
    differences = None
    if not is_save or os.path.exists(path):
        differences, why = run("restore", "-preview", *keep)
        if differences is None and not is_save:
            module.fail_json(msg=f"snapshot {path}: nothing was restored: {why}")
    lines = [line for line in (differences or "").splitlines() if not line.startswith("Unchanged: ")]
    changed = differences is None or bool(lines)
    if changed and not module.check_mode:
        force = ["-force"] if given["force"] else []
        done, why = run("save") if is_save else run("restore", *keep, *force)
        if done is None:
            module.fail_json(msg=f"snapshot {path}: {why}".replace("add -force", "set force: true"))
    text = "".join(f"{line}\n" for line in lines)
    heads = {"before_header": path, "after_header": "the cluster"}
    if not is_save:
        heads = {"before_header": "the cluster", "after_header": path}
    diff = {**heads, "before": text if is_save else "", "after": "" if is_save else text}
    module.exit_json(changed=changed, diff=diff, **({} if differences is None else {"differences": lines}))


if __name__ == "__main__":
    main()
