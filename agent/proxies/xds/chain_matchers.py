"""Build a listener's `filter_chain_matcher`, which selects a filter chain by its name."""

import re

from rostra.agent.proxies.xds.shapes import typed
from rostra.mesh.fields import Json

_INPUTS = "matching.common_inputs.network.v3."
SERVER_NAME = {"name": "server_name", "typed_config": typed(_INPUTS + "ServerNameInput")}
SOURCE = {"name": "source", "typed_config": typed(_INPUTS + "SourceIPInput")}
PORT = {"name": "port", "typed_config": typed(_INPUTS + "DestinationPortInput")}
ALPN = {"name": "alpn", "typed_config": typed(_INPUTS + "ApplicationProtocolInput")}


def by_pattern(pattern: str, chain: str) -> Json:
    return {"predicate": matches(pattern, SERVER_NAME), "on_match": use(chain)}


def matches(pattern: str, subject: Json) -> Json:
    return {"single_predicate": {"input": subject, "value_match": {"safe_regex": {"google_re2": {}, "regex": pattern}}}}


def use(chain: str) -> Json:
    value = {"@type": "type.googleapis.com/google.protobuf.StringValue", "value": chain}
    return {"action": {"name": "chain", "typed_config": value}}


def selecting(chains: list[Json], refusals: dict[str, Json], *, needs_name: bool) -> tuple[list[Json], Json]:
    """Return named chains, and a matcher that replaces their `filter_chain_match`, which can express less.

    `refusals` has predicates for connections to close, by a chain's first server name, or "*" for the default chain.
    With `needs_name`, the default chain requires a server name. An RBAC filter would decide that only once the client
    sends data, by when the application may have spoken.
    """
    named = []
    matchers = []
    for chain in sorted(chains, key=lambda one: "filter_chain_match" not in one):
        match = chain.get("filter_chain_match", {})
        if "destination_port" in match:
            name = str(match["destination_port"])
            predicate = matches(name, PORT)
        elif match or needs_name:
            names = match.get("server_names", ["*"])
            name = names[0]
            predicate = matches("|".join(re.escape(one).replace(r"\*", ".+") for one in names), SERVER_NAME)
        else:
            name = "*"
            predicate = matches(".+", PORT)
        if refusal := refusals.get(name):  # Envoy closes a connection if no chain has the selected name
            matchers.append({"predicate": {"and_matcher": {"predicate": [predicate, refusal]}}, "on_match": use("-")})
        matchers.append({"predicate": predicate, "on_match": use(name)})
        named.append({key: value for key, value in chain.items() if key != "filter_chain_match"} | {"name": name})
    return named, {"matcher_list": {"matchers": matchers}}
