"""What a server's files say about the mesh's beginning: `connect.ca_config` and `config_entries.bootstrap`.

Both are judged here as the API judges them, so that `rostra validate` names their faults. Both may hold keys, so they
are kept as secrets, in JSON. `rules.py` imports this only where one is given.
"""

from __future__ import annotations

import json

from rostra.agent.config.found import Found
from rostra.agent.definitions.values import Secret
from rostra.agent.mesh.entries import read_entry
from rostra.mesh.entries import key_of, title
from rostra.mesh.fields import repeated
from rostra.wire.errors import BadRequest


def settle_founding(found: Found) -> None:
    """`ca_config` becomes a body of `set-config`."""
    from rostra.server.ca.settings import read_config

    v = found.values
    if v["ca_config"] or v["ca_provider"] != "consul":
        fields = {name: value for block in _blocks(v["ca_config"]) for name, value in block.items()}
        config = {"Provider": v["ca_provider"], "Config": fields}
        v["ca_config"] = Secret(json.dumps(config))
        try:
            if "Token" not in read_config(config)[1] and v["ca_provider"] == "vault":
                found.complain("ca_config", "must provide a Vault token")
        except BadRequest as error:
            for line in error.message.splitlines():
                found.complain("ca_config", line)
    decoded = [read_entry(block) for block in _blocks(v["first_entries"])]
    for n, (entry, faults) in enumerate(decoded):
        for fault in faults:
            found.complain("first_entries", f"{title(entry) if entry else f'entry {n + 1}'}: {fault}")
    for kind, name in repeated([key_of(entry) for entry, faults in decoded if not faults]):
        found.complain("first_entries", f"{kind}/{name} is named twice")


def _blocks(kept: Secret) -> list[dict[str, object]]:
    return list(json.loads(kept.reveal() or "[]"))
