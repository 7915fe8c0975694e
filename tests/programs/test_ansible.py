"""The `consul_*` modules of Ansible's community.general collection, each run twice with ACLs and TLS.

tests/lab/test_ansible_community.py covers what each module creates, changes and removes.
"""

from importlib.util import find_spec
from uuid import uuid4

import pytest

from tests.programs.isolation import HOST
from tests.support.ansible import IS_HERE, Ansible

pytestmark = [
    pytest.mark.programs,
    pytest.mark.long,
    pytest.mark.skipif(not (IS_HERE and find_spec("ansible_collections")), reason="needs Ansible: the extra `lab`"),
]

#: These modules report a change on every run, also against Consul.
ALWAYS_CHANGED = {"role", "auth method", "binding rule", "check"}


def test_second_run_changes_nothing_and_returns_the_same_secrets(site):
    public_key = site.run("openssl", "pkey", "-in", site.key_file, "-pubout").out
    secret = str(uuid4())
    jwt = {"JWTValidationPubKeys": [public_key], "JWTSupportedAlgs": ["ES256"]}
    binding = {"name": "jobs", "description": "all", "auth_method": "jobs", "bind_type": "role", "bind_name": "app"}
    steps = {
        "policy": ("policy", {"name": "app", "rules": 'key_prefix "app/" { policy = "read" }'}),
        "role": ("role", {"name": "app", "policies": [{"name": "app"}]}),
        "given secret": ("token", {"accessor_id": str(uuid4()), "secret_id": secret, "policies": [{"name": "app"}]}),
        "generated secret": ("token", {"accessor_id": str(uuid4()), "roles": [{"name": "app"}]}),
        "auth method": ("auth_method", {"name": "jobs", "type": "jwt", "config": jwt}),
        "binding rule": ("binding_rule", binding),
        "service": ("agent_service", {"name": "shop", "id": "shop", "service_port": 7001, "tags": ["live"]}),
        "check": ("agent_check", {"name": "alive", "id": "alive", "service_id": "shop", "ttl": "1h"}),
        "key": ("kv", {"key": "app/size", "value": "8"}),
    }
    access = {"host": HOST, "port": site.https_port, "scheme": "https", "token": site.management_token}
    environment = {"SSL_CERT_FILE": site.ca_file, "REQUESTS_CA_BUNDLE": site.ca_file, "no_proxy": HOST}
    tasks = [
        {f"community.general.consul_{module}": access | arguments, "environment": environment}
        for module, arguments in steps.values()
    ]
    ansible = Ansible(site.directory / "ansible")

    def play():
        results = dict(zip(steps, ansible.play(*tasks), strict=True))
        assert {step: result for step, result in results.items() if result["failed"]} == {}
        return results, {step for step, result in results.items() if result["changed"]}

    first, changed = play()
    assert changed == set(steps)
    second, changed = play()
    assert changed <= ALWAYS_CHANGED

    generated = second["generated secret"]["token"]["SecretID"]
    assert generated == first["generated secret"]["token"]["SecretID"]
    assert [site.client(token).get("kv/app/size?raw") for token in (secret, generated)] == [8, 8]
    assert [len(site.api.get(f"acl/{kind}")) for kind in ("roles", "auth-methods", "binding-rules")] == [1, 1, 1]
    assert site.api.get("agent/checks")["alive"]["ServiceID"] == "shop"
