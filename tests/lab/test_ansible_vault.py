"""The model finds the values from Ansible Vault in each form in which an inventory can have them."""

import json

import pytest

from tests.support.ansible import IS_HERE, Ansible

pytestmark = [pytest.mark.lab, pytest.mark.skipif(not IS_HERE, reason="no ansible-playbook: `make lab` installs it")]

VARIABLES = """
inline: {inline}
indirect: "x-{{{{ of_yaml }}}}"
rostra_wheelhouse: rostra-1.2.3.tar.gz
rostra_kv:
  a: {inline}
  b: "pwd={{{{ inline }}}}"
  c: "{{{{ indirect | upper }}}}"
  d: {{nested: "{{{{ of_json }}}}", plain: "{{{{ inventory_hostname }}}}"}}
  e: blue
"""


def test_inline_values_encrypted_files_and_templates_of_them_are_found(tmp_path):
    ansible = Ansible(tmp_path)
    files = tmp_path / "group_vars/all"
    files.mkdir(parents=True)
    (tmp_path / "password").write_text("password")
    unlock = "--vault-password-file=password"
    (files / "vault.yml").write_text("of_yaml: lion\nrostra_policies: {locked: otter}\n")
    (files / "vault.json").write_text('{"of_json": "zebra"}')
    assert ansible.run("ansible-vault", "encrypt", unlock, files / "vault.yml", files / "vault.json").returncode == 0
    inline = ansible.run("ansible-vault", "encrypt_string", unlock, "tiger").stdout
    (files / "plain.yml").write_text(VARIABLES.format(inline=inline))
    (tmp_path / "hosts").write_text("[rostra_servers]\ns1 ansible_host=127.0.0.1\n")
    tasks = [
        {"import_role": {"name": "rostra.rostra.rostra", "tasks_from": "validate.yml"}},
        {"rostra.rostra.rostra_inventory": {"step": "read_content"}, "register": "read", "no_log": True},
        {"copy": {"content": "{{ read.content | to_json }}", "dest": f"{tmp_path}/read"}, "delegate_to": "localhost"},
    ]
    tasks[-1]["no_log"] = True
    (tmp_path / "play.json").write_text(json.dumps([{"hosts": "all", "gather_facts": False, "tasks": tasks}]))

    done = ansible.run("ansible-playbook", "-i", "hosts", "-vvv", unlock, "play.json")

    assert done.returncode == 0, done.stdout + done.stderr
    content = json.loads((tmp_path / "read").read_text())
    assert content["vault_values"] == ["X-LION", "otter", "pwd=tiger", "tiger", "zebra"]
    assert content["kv"]["d"] == {"nested": "zebra", "plain": "s1"}
    assert not any(value in done.stdout + done.stderr for value in content["vault_values"])
