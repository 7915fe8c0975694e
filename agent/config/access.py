"""The settings that decide access: `acl.enabled`, `acl.default_policy` and `default_intention_policy`."""

from dataclasses import replace
from pathlib import Path

from rostra.agent.config.problems import LoadState
from rostra.agent.config.tolerated import refuse_if_new
from rostra.agent.settings.table import SETTINGS, Config
from rostra.runtime.storage.stored_policy import read_policy
from rostra.wire.conventions.access_policy import OPEN, AccessPolicy


def policy_of(config: Config) -> AccessPolicy:
    denies_requests = config.acl_enabled and config.acl_default_policy == "deny"
    return AccessPolicy(config.acl_enabled, denies_requests, not config.intentions_default_allow)


def under_policy(config: Config, of_servers: AccessPolicy) -> Config:
    """Return the configuration with the stricter of its own values and those of the servers."""
    own = policy_of(config)
    policy = own.or_stricter(of_servers)
    if policy == own:
        return config
    return replace(
        config,
        acl_enabled=policy.has_acls,
        acl_default_policy="deny" if policy.denies_requests else "allow",
        default_intention_policy="deny" if policy.denies_intentions else "allow",
    )


def settle_access(found: LoadState) -> None:
    v = found.values
    stored = read_policy(v["data_dir"]) if v["data_dir"] and not v["dev"] else OPEN
    is_explicit = "acl_enabled" in found.origins
    legacy = found.given.get("acl_datacenter")
    if legacy is not None and not is_explicit:
        v["acl_enabled"] = True  # in Consul this key enables ACLs, even if it is empty
    elif legacy is not None and not v["acl_enabled"]:
        where = found.origin("acl_enabled")[0]
        found.concern(legacy.where, legacy.key, f"ACLs stay disabled, because acl.enabled is false ({where})")
    elif not is_explicit and v["acl_default_policy"] == "deny" and not stored.has_acls:
        refuse_if_new(
            found,
            *found.origin("acl_default_policy"),
            "this denies nothing while ACLs are off: add acl.enabled = true, or acl.enabled = false to keep them off",
        )
    if v["server"]:
        of_others = read_policy(Path(v["data_dir"], "server")) if v["data_dir"] and not v["dev"] else OPEN
        _keep_policy(found, stored.or_stricter(of_others))


def _keep_policy(found: LoadState, stored: AccessPolicy) -> None:
    """Give a server its cluster's value for each of these settings that its files lack."""
    v = found.values

    def keep(name: str, value: object, how: str) -> bool:
        if name in found.origins or v[name] == value:
            return False
        v[name] = value
        found.concern("", SETTINGS[name].name, f"not set, so this server keeps the cluster's value: set it to {how}")
        return True

    if stored.has_acls:
        keep("acl_enabled", True, "true, or to false to turn ACLs off")
    if stored.denies_requests and v["acl_enabled"]:
        if keep("acl_default_policy", "deny", '"deny", or to "allow" to change it') and not stored.denies_intentions:
            keep("default_intention_policy", "allow", '"allow", or to "deny" to change it')
    elif stored.denies_intentions and not stored.denies_requests:
        keep("default_intention_policy", "deny", '"deny", or to "allow" to change it')
