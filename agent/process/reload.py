"""Reloads the configuration: at SIGHUP, by `PUT /v1/agent/reload`, and with `auto_reload_config` when a file changes.

A reload is atomic: an invalid file changes nothing. Services and checks that were removed from the files are
deregistered; the others keep their state. Settings that need a restart stay unchanged, and `Config.needs_restart` names
them.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from rostra.agent.config import SETTINGS, Config, ConfigErrors
from rostra.agent.config.access import under_policy
from rostra.agent.config.problems import stamp
from rostra.agent.config.tls import GRPC, HTTPS
from rostra.agent.context import CurrentConfig
from rostra.agent.registration.local import LocalAgent
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as _log
from rostra.runtime.process import systemd
from rostra.wire.conventions.access_policy import OPEN, AccessPolicy
from rostra.wire.errors import BadRequest, NotFound, RostraError

log = _log.get("agent")

#: How often `auto_reload_config` looks at the files. They must be unchanged for as long before they are read.
POLL_S = 0.5
#: A failed reload is retried after this many polls: the file that fixes it may not be watched yet.
RETRY_POLLS = 10
#: The play `restart` finds its hosts by this name.
RESTART_PART = "pending restart"
_RESTART_REMEDY = "Restart this host's server, if it has one, and its agent; or run the play rostra.rostra.restart."


class Reload:
    """Performs reloads one at a time. `read(running)` loads the configuration from disk (`agent/config/loading.py`)."""

    def __init__(self, local: LocalAgent, current_config: CurrentConfig, read: Callable[[Config], Config]) -> None:
        self._local = local
        self._current_config = current_config
        self._read = read
        self._written = current_config.config  # as loaded, without the access policy of the servers
        self._of_servers = OPEN
        self._one_at_a_time = asyncio.Lock()
        self._reloaded = asyncio.Event()
        #: Each is called with the new configuration, and must not fail.
        self.parts: list[Callable[[Config], None]] = []

    async def begin(self) -> None:
        """Register the services and checks of the configuration files at startup. Raises BadRequest."""
        async with self._one_at_a_time:
            await _register_files(self._local, self._current_config.config)

    async def __call__(self, *, is_automatic: bool = False) -> Config:
        """Reload and return the new configuration. If RostraError is raised, nothing has changed."""
        async with self._one_at_a_time:
            before = self._written
            systemd.reloading()
            try:
                return await self._take_over(before, is_automatic)
            finally:
                systemd.ready()

    async def _take_over(self, before: Config, is_automatic: bool) -> Config:
        try:
            config = await asyncio.to_thread(self._read, before)
        except ConfigErrors as e:
            raise BadRequest("; ".join(map(str, e.problems))) from None
        if is_automatic and (lifted := _lifted_restrictions(before, config)):
            raise BadRequest(f"it would turn off {', '.join(lifted)}; if that is intended, run `rostra reload`")
        over_http = self._local.over_http()
        try:
            await _register_files(self._local, config)
        except RostraError:
            await _register_files(self._local, before)
            await self._local.put_back(*over_http)
            raise
        self._written = config
        self._reloaded.set()
        self._apply()
        for warning in config.warnings:
            if warning not in before.warnings:
                log.warn(warning)
        if config.needs_restart and config.needs_restart != before.needs_restart:
            log.warn("these settings do not apply until the agent restarts", settings=", ".join(config.needs_restart))
        if config.needs_restart:
            problem = f"these changed settings are not in effect: {', '.join(config.needs_restart)}"
            conditions.record(RESTART_PART, problem, _RESTART_REMEDY)
        else:
            conditions.clear(RESTART_PART)
        log.info("configuration reloaded", needs_restart=", ".join(config.needs_restart) or "nothing")
        return config

    def follow_servers(self, policy: AccessPolicy) -> None:
        """Apply the servers' access policy wherever it is stricter than the configuration, also after later reloads."""
        self._of_servers = policy
        self._apply()

    def _apply(self) -> None:
        config = self._current_config.config = under_policy(self._written, self._of_servers)
        for part in self.parts:
            part(config)

    async def at_each(self, hang_up: asyncio.Event) -> None:
        """Reload each time the SIGHUP handler sets `hang_up`."""
        while True:
            await hang_up.wait()
            hang_up.clear()
            try:
                await self()
            except RostraError as e:
                log.err("cannot reload the configuration; nothing was applied", reason=e.message)

    async def when_files_change(self) -> None:
        """Poll the files of the configuration while `auto_reload_config` is on.

        Polling follows links, so it sees Kubernetes swap a mounted secret, and it works on network file systems.
        """
        seen: list[object] = []
        quiet_polls = 0
        failure = ""
        while True:
            await asyncio.sleep(POLL_S)
            config = self._current_config.config
            if not config.auto_reload:
                await self._reloaded.wait()
                self._reloaded.clear()
                continue
            before, seen = seen, await asyncio.to_thread(_stamps, config)
            quiet_polls = quiet_polls + 1 if seen == before else 0
            if seen == [at_reading for _, at_reading in config.sources]:
                quiet_polls = 0
                failure = ""
            elif quiet_polls % RETRY_POLLS == 1:
                try:
                    await self(is_automatic=True)
                except RostraError as e:
                    if e.message != failure:
                        log.err("files changed but cannot be reloaded; nothing was applied", reason=e.message)
                    failure = e.message


def _lifted_restrictions(before: Config, after: Config) -> list[str]:
    """Return the names of the access restrictions that are set in `before` but not in `after`.

    Restrictions can vanish by accident if a configuration file is missing or empty for a moment.
    """
    names = [f"{listener.prefix}_verify" for listener in (HTTPS, GRPC) if getattr(before, listener.port) >= 0]
    names += ["http_block_endpoints", "allow_write_http_from", "check_targets"]
    return [SETTINGS[name].name for name in names if getattr(before, name) and not getattr(after, name)]


def _stamps(config: Config) -> list[object]:
    return [stamp(path) for path, _ in config.sources]


async def _register_files(local: LocalAgent, config: Config) -> None:
    """Register the services and checks of `config`, and deregister those that only earlier files defined."""
    services = [("service", definition, local.register_service) for definition in config.services]
    checks = [("check", definition, local.register_check) for definition in config.checks]
    local.readings += 1
    for what, definition, register in services + checks:
        try:
            await register(definition.value, from_file=True)
        except RostraError as e:
            raise BadRequest(f"{definition.where}: {what}: {e.message}") from None
    for service_id in list(local.services):
        service = local.services.get(service_id)
        if service is not None and 0 < service.from_file < local.readings:
            with suppress(NotFound):
                await local.deregister_service(service_id)
    for check_id in list(local.checks):
        check = local.checks.get(check_id)
        if check is not None and 0 < check.from_file < local.readings:
            with suppress(NotFound):
                await local.deregister_check(check_id)
