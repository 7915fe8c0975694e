"""Configures Envoy extensions, and observes their failures."""

from tests.support.mesh_entries import entry
from tests.support.traffic import ask, status


def defaults(*extensions, protocol="http"):
    return entry("service-defaults", "api", Protocol=protocol, EnvoyExtensions=extensions)


def authorization(config, **arguments):
    return {"Name": "builtin/ext-authz", "Required": True, "Arguments": {"Config": config, **arguments}}


def is_unanswered(target):
    try:
        ask(target)
    except ConnectionError:
        return True
    return False


def script(source, *, required=True):
    return {"Name": "builtin/lua", "Required": required, "Arguments": {"Listener": "inbound", "Script": source}}


def problems(agent):
    return " ".join(status(agent, "api")["Problems"])
