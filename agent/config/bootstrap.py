"""Validate a server's initial mesh settings: `connect.ca_config` and `config_entries.bootstrap`.

They get the same validation as in the API, so that `rostra validate` reports their errors. Both may contain private
keys, so they are kept as secrets, in JSON. `rules.py` imports this module only if one of them is set.
"""

import json
import re

from rostra.agent.config.problems import LoadState, Problem
from rostra.agent.config.tolerated import refuse_if_new
from rostra.agent.definitions.values import Secret
from rostra.mesh.bootstrap import problems_in_new_cluster, with_denies_of
from rostra.mesh.entries import INTENTIONS, EntryKey, key_of, title
from rostra.mesh.fields import Json, did_you_mean, folded
from rostra.mesh.kinds.extensions import LUA, extensions_in
from rostra.mesh.lint import entry_warnings
from rostra.wire.errors import BadRequest


def validate_bootstrap(found: LoadState) -> None:
    v = found.values
    if v["ca_config"] or v["ca_provider"] != "consul":
        _settle_ca(found)
    if v["first_entries"]:
        _settle_entries(found)


def _settle_entries(found: LoadState) -> None:
    from rostra.agent.entries.validation import read_entry  # large, and the HTTP port is not open yet

    v = found.values
    entries: dict[EntryKey, Json] = {}
    for n, block in enumerate(_blocks(v["first_entries"])):
        entry, errors = read_entry(block)
        for error in errors:
            found.reject_setting("first_entries", f"{title(entry) if entry else f'entry {n + 1}'}: {error}")
        if errors:
            continue
        first = entries.setdefault(key_of(entry), entry)
        if first is not entry:
            text = f"{title(entry)} is given twice; only the first is written"
            if entry["Kind"] == INTENTIONS:
                entries[key_of(entry)] = with_denies_of(first, entry)
                text += ", with a deny for each source that the second restricts"
            found.concern(*found.origin("first_entries"), text)
    if entries:
        v["first_entries"] = Secret(json.dumps(list(entries.values())))
    _report_unapplied(found, entries)
    for problem in problems_in_new_cluster(list(entries.values()), v["datacenter"]):
        # Not a concern: the cluster may have the entries that this one needs, and the leader reports it if not.
        found.warnings.append(str(Problem(*found.origin("first_entries"), f"in a new cluster, {problem}")))


def _report_unapplied(found: LoadState, entries: dict[EntryKey, Json]) -> None:
    from rostra.agent.entries.validation import errors_of_new_write

    for entry in entries.values():
        errors = errors_of_new_write(entry)
        for error in errors:
            refuse_if_new(found, *found.origin("first_entries"), f"{title(entry)}: {error}")
        for one in () if errors else entry_warnings(entry, entries.get):
            found.concern(*found.origin("first_entries"), f"{title(entry)}: {one}")
        for extension in extensions_in([entry]):
            if extension.name == LUA and not found.values["proxy_escape_hatches"]:
                effect = "closes its HTTP listeners" if extension.is_required else "is skipped"
                text = (
                    f"{LUA} cannot run on an agent without proxy.escape_hatches, such as this one, and {effect} there"
                )
                # Not a concern: the proxies may all be on other hosts.
                found.warnings.append(str(Problem(*found.origin("first_entries"), f"{title(entry)}: {text}")))


def _settle_ca(found: LoadState) -> None:
    """Validate `ca_config` and convert it to the request body of `rostra connect ca set-config`.

    Its key `cluster_id` is taken out and sets the trust domain.
    """
    from rostra.server.ca.settings import is_unencrypted, read_config, vault_credential

    v = found.values
    # By folded name, so that a later block replaces a key in any spelling.
    given = {folded(name): (name, value) for block in _blocks(v["ca_config"]) for name, value in block.items()}
    if (cluster_id := given.pop("clusterid", ("", None))[1]) is not None:
        if not re.fullmatch(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}", str(cluster_id)):
            found.reject_setting("ca_config", "cluster_id was supplied but was not a valid UUID")
        v["trust_domain"] = f"{cluster_id}.consul".lower()
    config = {"Provider": v["ca_provider"], "Config": _usable_fields(found, given)}
    v["ca_config"] = Secret(json.dumps(config))
    try:
        stored, handed = read_config(config)
        if v["ca_provider"] == "vault":
            vault_credential(stored, handed)
        if stored.get("Config", {}).get("TLSSkipVerify"):
            found.concern(*found.origin("ca_config"), "tls_skip_verify is set: Vault's certificate is not verified")
        if is_unencrypted(stored):
            found.exposure(
                *found.origin("ca_config"),
                "Vault is reached without TLS: the network sees its token and can replace the root; use https://",
            )
    except BadRequest as error:
        for line in error.message.splitlines():
            found.reject_setting("ca_config", line)


def _usable_fields(found: LoadState, given: dict[str, tuple[str, object]]) -> dict[str, object]:
    """Return the supported keys of `ca_config`, and warn about each of the others."""
    from rostra.server.ca.settings import CONFIG, OF_A_VAULT

    provider = found.values["ca_provider"]
    origin = found.origin("ca_config")
    names = [field.name for field in CONFIG.fields]
    of_other_provider = ("PrivateKey", "RootCert") if provider == "vault" else ("Token", *OF_A_VAULT)
    fields = {}
    for key, (name, value) in given.items():
        if key == "address" and "ca_provider" not in found.origins:
            problem = f"{name} names a Vault, but the servers would create their own root"
            refuse_if_new(found, *origin, f'{problem}: set connect.ca_provider = "vault", or "consul" to accept that')
        elif key in map(folded, of_other_provider):
            found.concern(*origin, f'{name} is ignored, because connect.ca_provider is "{provider}"')
        elif key == "privatekeybits" and value == 224:
            found.concern(*origin, f"{name} = 224 is not supported by TLS 1.3; 256 applies")
        elif key.startswith("csrmax") and isinstance(value, int | float) and value < 0:
            continue  # no limit, as in Consul, and the default here
        elif key in map(folded, names):
            fields[name] = value
        else:
            found.concern(*origin, f"{name[:64]} is not supported, and is ignored{did_you_mean(name, names)}")
    return fields


def _blocks(kept: Secret) -> list[dict[str, object]]:
    return list(json.loads(kept.reveal() or "[]"))
