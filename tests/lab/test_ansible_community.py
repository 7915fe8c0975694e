"""The unmodified consul modules of Ansible's `community.general`, which existing playbooks use, against our agent.

If a real Consul is installed, the same tasks run against it and must give the same results.
"""

import json
import os
import site
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.support.ansible import IS_HERE, Ansible, Task
from tests.support.processes import Api, Processes, eventually
from tests.support.real_consul import needs_consul, running_consul

ACLS = '-hcl=acl { enabled = true default_policy = "%s" }'


def _collection() -> Path | None:
    """Its directory, in a version that has all the modules."""
    named = os.environ.get("ANSIBLE_COLLECTIONS_PATH", "").split(":")
    for place in (*named, *site.getsitepackages(), "/usr/lib/python3/dist-packages", "/usr/share/ansible/collections"):
        found = Path(place or "/nowhere", "ansible_collections", "community", "general")
        if (found / "plugins" / "modules" / "consul_agent_check.py").exists():
            return found
    return None


COLLECTION = _collection()
pytestmark = [
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.skipif(not IS_HERE, reason="no ansible-playbook: `make lab` installs it"),
    pytest.mark.skipif(COLLECTION is None, reason="no community.general with consul modules: `make lab` installs it"),
]


@pytest.fixture(scope="module", params=["rostra", pytest.param("consul", marks=[needs_consul, pytest.mark.long])])
def api(request: pytest.FixtureRequest, module_processes: Processes) -> Iterator[Api]:
    """Provide the API of an agent whose ACLs are enabled but not yet bootstrapped."""
    if request.param == "rostra":
        agent = module_processes.agent("o", "-dev", ACLS % "deny")
        eventually("it leads", agent.answers, 15)
        yield agent.api
    else:
        with running_consul(ACLS % "allow") as (host, port):  # it has to register itself before it is bootstrapped
            yield Api(host, port)


@pytest.fixture(scope="module")
def ansible(tmp_path_factory: pytest.TempPathFactory) -> Ansible:
    assert COLLECTION is not None
    return Ansible(tmp_path_factory.mktemp("ansible"), {"community.general": COLLECTION})


@pytest.fixture(scope="module")
def token(api: Api, ansible: Ansible) -> str:
    """Of the bootstrap, which the agent uses, too."""
    eventually("its ACLs work", lambda: api.get("/v1/acl/policies").status == 403, 20)  # Consul begins in legacy mode
    first, second = ansible.play(*(task(api, "acl_bootstrap", {}) for _ in range(2)))
    assert first["changed"] is True, (first, second)
    assert second["changed"] is False, (first, second)
    secret: str = first["result"]["SecretID"]
    api.done(f"/v1/agent/token/agent?token={secret}", {"Token": secret})
    eventually("its node is there", lambda: api.get(f"/v1/catalog/nodes?token={secret}").json(), 20)
    return secret


def task(api: Api, module: str, options: dict[str, Any], **keywords: Any) -> Task:
    return {f"community.general.consul_{module}": {"host": api.host, "port": api.port, **options}, **keywords}


def _public_key() -> str:
    key = ec.generate_private_key(ec.SECP256R1()).public_key()
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


JWT = {"jwt_validation_pub_keys": [_public_key()], "bound_issuer": "me"}
RULE = {"name": "one", "auth_method": "ci"}
#: For each module what there shall be, how it is called when it goes, and whether each run says that it changed
#: something: the first one, the second, the removal, and another one. Where the second does, it does so with Consul.
MODULES: dict[str, tuple[dict[str, Any], dict[str, Any], list[bool]]] = {
    "kv": ({"key": "a", "value": "b"}, {"key": "a"}, [True, False, True, False]),
    "policy": ({"name": "p", "rules": 'key "a" { policy = "read" }'}, {"name": "p"}, [True, False, True, False]),
    "role": (
        {"name": "r", "service_identities": [{"service_name": "web"}], "policies": [{"name": "global-management"}]},
        {"name": "r"},
        [True, True, True, False],
    ),
    "token": (
        {"accessor_id": "0" * 8 + "-1111-2222-3333-" + "4" * 12, "policies": [{"name": "global-management"}]},
        {"accessor_id": "0" * 8 + "-1111-2222-3333-" + "4" * 12},
        [True, False, True, False],
    ),
    "auth_method": ({"name": "ci", "type": "jwt", "config": JWT}, {"name": "ci"}, [True, False, True, False]),
    "agent_service": (
        {"name": "web", "service_port": 80, "tags": ["a"], "meta": {"b": "c"}},
        {"name": "web"},
        [True, False, True, False],
    ),
    "agent_check": ({"name": "c", "tcp": "127.0.0.1:1", "interval": "9s"}, {"name": "c"}, [True, True, True, False]),
}


@pytest.mark.parametrize("module", MODULES)
def test_consul_module_behaves_as_with_consul(ansible: Ansible, api: Api, token: str, module: str) -> None:
    wanted, name, changes = MODULES[module]
    make = task(api, module, {**wanted, "token": token})
    remove = task(api, module, {**name, "state": "absent", "token": token})
    done = ansible.play(make, make, remove, remove)
    assert not any(one.get("failed") for one in done), done
    assert [one["changed"] for one in done] == changes, done


def test_a_binding_rule_is_made_changed_and_removed(ansible: Ansible, api: Api, token: str) -> None:
    method = {"name": "ci", "type": "jwt", "config": JWT, "token": token}
    rule = {**RULE, "bind_type": "service", "bind_name": "web", "token": token}
    done = ansible.play(
        task(api, "auth_method", method),
        task(api, "binding_rule", rule),
        task(api, "binding_rule", {**rule, "bind_name": "api", "description": "new"}),
        task(api, "binding_rule", {**RULE, "state": "absent", "token": token}),
        task(api, "auth_method", {"name": "ci", "state": "absent", "token": token}),
    )
    assert [(one["changed"], one.get("failed", False)) for one in done] == [(True, False)] * 5, done
    assert done[2]["binding_rule"]["BindName"] == "api"


def test_a_session_is_made_found_used_for_a_lock_and_ended(ansible: Ansible, api: Api, token: str) -> None:
    def session(state: str, **more: Any) -> Task:
        return task(api, "session", {"state": state, "token": token, **more})

    made, listed, of_node = ansible.play(
        session("present", name="s", ttl=600, delay=5), session("list"), session("node", name="s", node="o")
    )
    assert not made.get("failed"), made
    session_id = made["session_id"]
    assert session_id in json.dumps(listed["sessions"])
    assert session_id in json.dumps(of_node["sessions"])
    lock = {"key": "lock", "value": "me", "session": session_id, "token": token}
    shown, locked, released, ended = ansible.play(
        session("info", id=session_id),
        task(api, "kv", {**lock, "state": "acquire"}),
        task(api, "kv", {**lock, "value": "", "state": "release"}),
        session("absent", id=session_id),
    )
    assert session_id in json.dumps(shown["sessions"])
    assert locked["changed"] is True, (locked, released)
    assert released["changed"] is True, (locked, released)
    assert not ended.get("failed"), ended
