"""The site card: what a site announces about itself, when a link is made and whenever it changes."""

import re
from collections.abc import Collection
from typing import Any, NotRequired, TypedDict

from rostra.runtime.tls.link_ca import CA_CHARS_MAX, is_link_ca
from rostra.server.raft.configuration import MEMBERS_MAX
from rostra.server.state.federation.link import LinkServer
from rostra.server.state.federation.link_identity import LINEAGE_MAX
from rostra.wire.bounds import DATACENTER_CHARS_MAX, is_node_name
from rostra.wire.errors import BadRequest
from rostra.wire.feature_level import LEVEL, OLDEST_LEVEL, VERSION_CHARS_MAX, unsupported
from rostra.wire.values.address import is_address

#: The limit of an encoded card, including the keys that other parts add to it.
CARD_BYTES_MAX = 256 << 10
#: Linked sites may be this many feature levels apart.
LEVELS_APART_MAX = 1
#: The last feature level that changed links. For that limit, the later levels up to `LEVEL` count as this one.
_LINKS_CHANGED_LEVEL = 6
#: The limit on the mesh gateways that a site announces as addresses of its links.
GATEWAYS_MAX = 8
#: The optional key of a card with which a site asks to be dialled only through its gateways.
GATEWAYS_ONLY = "gateways_only"

_DATACENTER = re.compile(rf"[a-z0-9_-]{{1,{DATACENTER_CHARS_MAX}}}")
_ID = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_HOST_NAME = re.compile(r"[A-Za-z0-9_.-]{1,253}")


class SiteCard(TypedDict):
    """A site's identity. A card that is sent over a link has further keys: see `LinkConnections.card_keys`."""

    cluster_id: str
    datacenter: str
    level: int  # the cluster's `link_level`
    feature_level: NotRequired[int]  # a card without it is outdated
    ca_pems: tuple[str, ...]  # the link CA and its predecessors, newest first
    servers: tuple[LinkServer, ...]
    gateways: tuple[tuple[str, int], ...]  # the WAN addresses of its mesh gateways
    primary: str  # this and the next two are the site's `PrimaryRow`
    federation_id: str
    epoch: int


def card_for_peer(card: SiteCard) -> SiteCard:
    """Return a card without its primary. Peers neither learn of each other's primary nor act on it."""
    return {**card, "primary": "", "federation_id": "", "epoch": 0}


def card_of_peer(card: Any, further_keys: Collection[str]) -> dict[str, Any]:
    """Return what this site accepts of a peer's valid card."""
    kept = {key: card[key] for key in (*SiteCard.__annotations__, *further_keys) if key in card}
    return kept | {"primary": "", "federation_id": "", "epoch": 0}


def link_fields(card: object) -> dict[str, object]:
    """Validate another site's card, and return the fields of its `LinkRow` for `SetLink`. Raises BadRequest.

    The link's name is `card["datacenter"]`, which is validated too. Only the newest CA is pinned. Unknown keys are
    ignored.
    """
    if type(card) is not dict:
        raise BadRequest("the other site's card is not a map")
    _text(card, "datacenter", _DATACENTER)
    lineage = _items(card, "ca_pems", LINEAGE_MAX)
    if not lineage or not all(type(one) is str and len(one) <= CA_CHARS_MAX for one in lineage):
        raise _invalid("ca_pems")
    if not is_link_ca(lineage[0]):
        raise _invalid("ca_pems")
    gateways = tuple(map(_gateway, _items(card, "gateways", GATEWAYS_MAX))) if "gateways" in card else ()
    level = _number(card, "level", 1 << 16)
    return {
        "cluster_id": _text(card, "cluster_id", _ID),
        "level": _number(card, "feature_level", 1 << 16) if "feature_level" in card else level,
        "ca_pems": lineage[:1],
        "servers": tuple(map(_server, _items(card, "servers", MEMBERS_MAX))),
        "gateways": gateways,
        "gateways_only": bool(gateways) and card.get(GATEWAYS_ONLY) is True,
        "primary": "" if card.get("primary") == "" else _text(card, "primary", _DATACENTER),
        "federation_id": "" if card.get("federation_id") == "" else _text(card, "federation_id", _ID),
        "epoch": _number(card, "epoch", 1 << 48),
    }


def link_level(feature_level: int) -> int:
    """Return the level that a cluster announces to other sites, which compare it with their own."""
    return _LINKS_CHANGED_LEVEL if _LINKS_CHANGED_LEVEL < feature_level <= LEVEL else feature_level


def card_problem(datacenter: str, card: Any, our_level: int) -> str:
    """Return why this site cannot be linked with that of a valid card, or "" if it can.

    A card's `level` is the same for several feature levels, so only `feature_level` shows that a site is too old.
    """
    level = card.get("feature_level", card["level"])
    if level < OLDEST_LEVEL:
        releases = " and ".join(sorted({server[3] for server in card["servers"] if server[3]})[:3])
        return unsupported(f"{datacenter} runs {releases or 'an unknown release'}, at feature level {level}")
    return level_problem(datacenter, max(level, card["level"]), our_level)


def level_problem(datacenter: str, its_level: int, our_level: int) -> str:
    """Return why a site that announces `its_level` is too new for this one, or "" if it is not.

    The levels are those of the clusters, which stay the same throughout a rolling upgrade.
    """
    if its_level <= max(LEVEL, our_level + LEVELS_APART_MAX):
        return ""
    older = "the remaining servers of this datacenter" if its_level <= LEVEL + LEVELS_APART_MAX else "this datacenter"
    return (
        f"{datacenter} is at feature level {its_level} and this datacenter at {our_level}, but linked datacenters may"
        f" be only {LEVELS_APART_MAX} apart: upgrade {older}"
    )


def is_host(host: str) -> bool:
    """Return whether a card may have this host name or IP address."""
    return bool(_HOST_NAME.fullmatch(host)) or (host.isascii() and is_address(host))


def _gateway(gateway: Any) -> tuple[str, int]:
    if type(gateway) not in (tuple, list) or list(map(type, gateway[:2])) != [str, int]:
        raise _invalid("gateways")
    if not (is_host(gateway[0]) and 0 < gateway[1] < 65536):
        raise _invalid("gateways")
    return gateway[0], gateway[1]


def _server(server: Any) -> LinkServer:
    if type(server) not in (tuple, list) or list(map(type, server[:4])) != [str, str, int, str]:
        raise _invalid("servers")
    name, host, port, version = server[:4]
    is_version = len(version) <= VERSION_CHARS_MAX and version.isprintable()
    if not (is_node_name(name) and is_host(host) and 0 < port < 65536 and is_version):
        raise _invalid("servers")
    return name, host, port, version


def _text(card: dict[str, object], key: str, form: re.Pattern[str]) -> str:
    value = card.get(key)
    if type(value) is not str or not form.fullmatch(value):
        raise _invalid(key)
    return value


def _number(card: dict[str, object], key: str, limit: int) -> int:
    value = card.get(key)
    if type(value) is not int or not 0 <= value < limit:
        raise _invalid(key)
    return value


def _items(card: dict[str, object], key: str, limit: int) -> tuple[Any, ...]:
    value = card.get(key)
    if not isinstance(value, tuple | list) or len(value) > limit:
        raise _invalid(key)
    return tuple(value)


def _invalid(key: str) -> BadRequest:
    return BadRequest(f"the other site's card has a missing or invalid {key}")
