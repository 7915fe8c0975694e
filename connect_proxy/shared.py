"""Run the built-in proxies of all services of a host in one process (`proxy { shared = true }`).

The proxies share an event loop and buffers. Each proxy has its own token, key, listeners and intentions. The proxy
supervisor lists the proxies in a JSON file that maps each proxy ID to its token. Adding or removing a proxy does not
affect the connections of the other proxies.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from rostra.connect_proxy.log import Log
from rostra.connect_proxy.serve import Limits, Process, Proxy
from rostra.connect_proxy.source import AgentClient, AgentSource

LOOK_EVERY_S: Final = 0.25
#: How long a proxy that cannot listen may keep the previous process from retiring.
HOT_RESTART_S: Final = 60.0


class SharedProxies:
    """All proxies of a shared process, with the same lifecycle methods as `Proxy`.

    The callback `client_for` creates the agent client for a proxy's token.
    """

    def __init__(
        self,
        file: str,
        log: Log,
        limits: Limits,
        client_for: Callable[[str], AgentClient],
        succeeded: Callable[[], None] | None = None,
    ) -> None:
        self._file = file
        self._log = log
        self._limits = limits
        self._client_for = client_for
        self._succeeded = succeeded
        self._process = Process(log)
        self.loop = self._process.loop
        self._tokens: dict[str, str] = {}
        self._running: dict[str, tuple[Proxy, AgentSource]] = {}
        self._is_retired = False
        self._patient_until = self.loop.now + HOT_RESTART_S

    def run(self) -> None:
        self._follow()
        try:
            self.loop.run()
        finally:
            for proxy_id in list(self._running):
                self._end(proxy_id)
            self.loop.close()

    def stop(self) -> None:
        self.loop.stop()

    def share_ports(self) -> None:
        for proxy, _ in list(self._running.values()):
            proxy.share_ports()

    def retire(self) -> None:
        self._is_retired = True
        for proxy, _ in list(self._running.values()):
            proxy.retire()

    def stats(self) -> dict[str, object]:
        proxies = {proxy_id: proxy.stats() for proxy_id, (proxy, _) in list(self._running.items())}
        return {"proxy_id": ",".join(proxies), "proxies": proxies}

    def _follow(self) -> None:
        self.loop.call_later(LOOK_EVERY_S, self._follow)
        with suppress(ValueError, OSError), open(self._file, "rb") as file:  # mid-write, or out of descriptors
            self._tokens = json.load(file)
        for proxy_id in self._running.keys() - self._tokens.keys():
            self._end(proxy_id)
        for proxy_id in self._tokens.keys() - self._running.keys() if not self._is_retired else ():
            self._begin(proxy_id)
        if self._is_retired and not self._running:
            self.stop()
        self._see_whether_all_listen()

    def _begin(self, proxy_id: str) -> None:
        log = self._log.about(proxy=proxy_id)
        succeeded = self._see_whether_all_listen if self._succeeded else None
        proxy = Proxy(log, self._limits, succeeded=succeeded, process=self._process, ended=partial(self._end, proxy_id))
        source = AgentSource(
            self._client_for(self._tokens[proxy_id]),
            log,
            proxy.post_snapshot,
            proxy_id=proxy_id,
            read_token=lambda: self._tokens.get(proxy_id, ""),
            obey=proxy.obey,
            uses=proxy.uses,
        )
        proxy.flows.tell = source.tell_flows
        self._running[proxy_id] = proxy, source
        source.start(log.error)

    def _end(self, proxy_id: str) -> None:
        if proxy_id in self._running:
            proxy, source = self._running.pop(proxy_id)
            source.stop()
            proxy.close()

    def _see_whether_all_listen(self) -> None:
        late = [proxy_id for proxy_id, (proxy, _) in self._running.items() if proxy.is_succeeding]
        if self._succeeded and len(late) < len(self._running) and (not late or self.loop.now > self._patient_until):
            if late:
                self._log.warn("taking over although some proxies do not listen", proxies=",".join(late))
            succeeded, self._succeeded = self._succeeded, None
            succeeded()
