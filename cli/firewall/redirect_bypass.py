"""Find the open connections that a transparent proxy's rules select, but that do not reach the proxy."""

import pwd
import re
from collections.abc import Iterable, Iterator
from ipaddress import ip_network

from rostra.cli.errors import Failed
from rostra.cli.firewall.kernel_sockets import End, established, exists, far_side, parse_end, track
from rostra.cli.firewall.migrate_redirect import run
from rostra.cli.firewall.redirect_rules import LEFT_ALONE, VIRTUAL_NETWORK, Redirect
from rostra.wire.values.address import split_host_port


def bypassing(how: Redirect) -> Iterator[list[str]]:
    """Yield the ends of each such connection. Raises OSError or Failed.

    This includes redirected connections that have lost the proxy's end. While the rules are missing, a response resets
    only that end, and the application would wait for ever.
    """
    selection = _Selection(how)
    for line in run("ss", "-Htne", "state", "established").splitlines():
        ends = line.split()[2:4]
        local, remote = map(parse_end, ends)
        user = re.search(r" uid:(\d+)", line)
        if selection.includes(local, remote, int(user[1]) if user else 0):
            far = far_side(local, remote)
            is_broken = far[0].address.is_loopback and far[0].port == how.outbound_port and not exists(*far)
            if is_broken or not selection.is_translated(local, remote, far):
                yield ends


def track_open_connections() -> None:
    """Keep new rules from applying to the open connections with other hosts. Raises OSError.

    Without a stateful firewall, the kernel has not tracked them, and would redirect their next packet as their first.
    The rules cannot skip packets without SYN instead: an outsider could then prepare an untranslated connection.
    """
    for local, remote in established():
        if not remote.address.is_loopback:
            track(local, remote)


class _Selection:
    """The conditions of `redirect_rules.ruleset`, applied to sockets instead of packets."""

    def __init__(self, how: Redirect) -> None:
        self._how = how
        self._users = _user_ids(how.users)
        self._other_users = _user_ids(how.other_users)
        self._other_networks = [ip_network(text, strict=False) for text in how.other_networks]
        self._listening = {int(split_host_port(line.split()[3])[1]) for line in run("ss", "-Htln").splitlines()}
        routes = run("ip", "route", "show", "table", "all", "type", "local")
        self._own = [ip_network(text) for text in re.findall(r"(?m)^local ([\da-f:./]+) .*table local", routes)]

    def includes(self, local: End, remote: End, user: int) -> bool:
        if any(remote.address in network for network in self._own):
            return False
        return self._includes_inbound(local.port) if self._is_inbound(local) else self._includes_outbound(remote, user)

    def is_translated(self, local: End, remote: End, far: tuple[End, ...]) -> bool:
        """Return whether another rule, such as that of another proxy, has changed the connection's destination."""
        return far[1] != local if self._is_inbound(local) else far[0] != remote

    def _is_inbound(self, local: End) -> bool:
        return local.port in self._listening or local.port == self._how.service_port

    def _includes_inbound(self, port: int) -> bool:
        how = self._how
        if port == how.inbound_port or _is_among(port, how.other_inbound):
            return False
        return port == how.service_port if how.service_port else not _is_among(port, LEFT_ALONE)

    def _includes_outbound(self, remote: End, user: int) -> bool:
        if user in self._other_users or (self._users and user not in self._users):
            return False
        if _is_among(remote.port, self._how.other_outbound):
            return False
        if any(remote.address in network for network in self._other_networks):
            return False
        return remote.address in VIRTUAL_NETWORK or not _is_among(remote.port, LEFT_ALONE)


def _is_among(port: int, ranges: Iterable[str]) -> bool:
    return any(int(text.partition("-")[0]) <= port <= int(text.rpartition("-")[2]) for text in ranges)


def _user_ids(users: Iterable[str]) -> set[int]:
    try:
        return {int(user) if user.isdigit() else pwd.getpwnam(user.strip('"')).pw_uid for user in users}
    except KeyError as error:
        raise Failed(f"the rules name an unknown user: {error}") from None
