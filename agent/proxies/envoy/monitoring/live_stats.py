"""Fetch the Prometheus stats of an Envoy's current listeners and proxies.

Envoy keeps the stats of a removed listener until its drain time ends, which takes a day. A filter leaves them out. The
proxies are requested in batches, so that neither a filter nor a response grows with their number.
"""

import asyncio
import json
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote_plus

from rostra.agent.proxies.envoy.admin import ask_admin
from rostra.agent.proxies.xds.shapes import LISTENERS, Compiled
from rostra.mesh.fields import Json
from rostra.wire.values.address import host_port

if TYPE_CHECKING:
    from rostra.agent.proxies.envoy.stream import Feed

_PAGE = "stats/prometheus"
#: The filter is part of the URL, which Envoy limits to 60 KiB. This size has room for about 50 sidecars.
FILTER_BYTES_MAX = 30_000
#: A stat with one of these prefixes belongs to one listener.
_OF_LISTENER = ("listener.", "http.upstream.", "tcp.upstream.")


async def live_stats(directory: Path, feed: Feed | None) -> list[bytes]:
    """Return one page for each batch. Each also has the stats of the whole process. Raises Timeout."""
    closed = feed.configs.revocations.closed if feed else {}
    fed_proxies = [fed for proxy_id, fed in feed.all_proxies.items() if proxy_id not in closed] if feed else []
    proxies = [fed.compiled for fed in fed_proxies if fed.compiled]
    uncompiled_scopes = tuple(fed.scope for fed in fed_proxies if not fed.compiled)
    filters = []
    if proxies:
        listeners = json.loads(await ask_admin(directory, "listeners", format="json")).get("listener_statuses", ())
        # An uncompiled proxy has a listener only if an earlier agent process configured it. Its stats are then unknown.
        if not any(listener["name"].startswith(uncompiled_scopes) for listener in listeners):
            filters = await asyncio.to_thread(stats_filters, proxies, listeners)
    if not filters or not all(map(_fits, filters)):
        return [await ask_admin(directory, _PAGE)]
    return [await ask_admin(directory, _PAGE, filter=pattern) for pattern in filters]


def stats_filters(proxies: Sequence[Compiled], listeners: Sequence[Json]) -> list[str]:
    """Return regular expressions that together match the stats of these proxies and active listeners."""
    pattern = _filter(proxies, listeners)
    if _fits(pattern) or len(proxies) == 1:
        return [pattern]
    halves = proxies[: len(proxies) // 2], proxies[len(proxies) // 2 :]
    found = []
    for half, other_half in zip(halves, reversed(halves)):
        other_scopes = tuple(proxy.own.scope for proxy in other_half)
        found += stats_filters(half, [one for one in listeners if not one["name"].startswith(other_scopes)])
    return found


def _fits(pattern: str) -> bool:
    return len(quote_plus(pattern)) <= FILTER_BYTES_MAX


def _filter(proxies: Sequence[Compiled], listeners: Sequence[Json]) -> str:
    prefixes = {prefix for listener in listeners for prefix in _address_prefixes(listener)}
    prefixes |= {prefix for proxy in proxies for prefix in _upstream_prefixes(proxy)}
    # The admin listener, and an escape hatch with a `stat_prefix`, have a name instead of an address.
    start = rf"{_other_than(_OF_LISTENER)}|listener\.[^0-9\[/]|{_any_of(prefixes)}"
    if not proxies[0].own.scope:
        return f"^(?:{start})"
    # In a shared Envoy, "~" marks the owner of a stat: it follows a proxy's scope, or precedes its service.
    marks = {proxy.own.stat("") + "." for proxy in proxies}
    names = {name for proxy in proxies for _, name in proxy.resources}
    marks |= {mark for name in names for mark in re.findall(r"[^~.:/]*~", name) if mark != "~"}
    return f"^(?:{start})(?:[^~]|{_any_of(marks)})*$"


def _address_prefixes(listener: Json) -> Iterator[str]:
    for address in (listener["local_address"], *listener.get("additional_local_addresses", ())):
        if at := address.get("socket_address"):
            yield f"listener.{host_port(at['address'], at.get('port_value', 0))}."
        elif "pipe" in address:
            yield f"listener.{address['pipe']['path']}."


def _upstream_prefixes(proxy: Compiled) -> Iterator[str]:
    listeners = [body for (kind, _), body in proxy.resources.items() if kind == LISTENERS]
    for prefix in re.findall(r'"stat_?[pP]refix": ("upstream(?:[^"\\]|\\.)*")', json.dumps(listeners)):
        yield f"http.{json.loads(prefix)}."
        yield f"tcp.{json.loads(prefix)}."


def _any_of(texts: Iterable[str]) -> str:
    """Return a regular expression for these parts of stat names. It matches nothing if there are none."""
    return "|".join(re.escape(re.sub(":/{0,2}", "_", text)) for text in sorted(texts)) or r"[^\s\S]"


def _other_than(prefixes: Collection[str]) -> str:
    """Return a regular expression for the start of a name that has none of these prefixes. RE2 has no lookahead."""
    alternatives = []
    for start in sorted({prefix[:length] for prefix in prefixes for length in range(len(prefix))}):
        following = {prefix[len(start)] for prefix in prefixes if prefix.startswith(start)}
        alternatives.append(f"{re.escape(start)}[^{''.join(sorted(following))}]")
    return "|".join(alternatives)
