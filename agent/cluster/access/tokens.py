"""The agent's own ACL tokens, which come from the configuration or are set over HTTP.

A token set over HTTP takes precedence until the agent restarts. With `acl.enable_token_persistence`, it is also saved
in `acl-tokens.json` in the data directory, as in Consul. `Tokens` has these attributes:

- `default`: for requests and services that have no token of their own.
- `agent`: for the node's own registration.
- `files`: for services that are defined in configuration files.
- `dns`: for DNS queries. It falls back to `default`, and then to the agent token received when the node joined.
- `recovery`: grants access to this agent's own endpoints while no server responds (`authorizers.py`).
- `replication`: shown to the primary datacenter when this server asks it for a link.
"""

import asyncio
import json
from collections.abc import Callable
from functools import partial
from pathlib import Path

from rostra.agent.settings.table import Config
from rostra.runtime.storage.background_writer import BackgroundWriter
from rostra.runtime.storage.damaged_files import read_essential
from rostra.runtime.storage.files import write_durably
from rostra.wire.errors import Denied, Internal, RostraError

FILE_NAME = "acl-tokens.json"
#: Maps each current and legacy token name to the current one.
NAMES = {
    "default": "default",
    "acl_token": "default",
    "agent": "agent",
    "acl_agent_token": "agent",
    "agent_recovery": "agent_recovery",
    "agent_master": "agent_recovery",
    "acl_agent_master_token": "agent_recovery",
    "config_file_service_registration": "config_file_service_registration",
    "dns": "dns",
    "replication": "replication",
    "acl_replication_token": "replication",
}


class Tokens:
    """The agent's tokens, persisted in `directory` if one is given. Raises UnusableData if the file is damaged."""

    def __init__(self, directory: Path | None = None, given: dict[str, str] | None = None) -> None:
        self._path = directory / FILE_NAME if directory is not None else None
        self._configured: dict[str, str] = {}
        self._writer = BackgroundWriter(self._path) if self._path is not None else None
        self._given: dict[str, str] = _read(self._path) if self._path is not None else {}
        self._given |= given or {}  # from before a restart in place
        self._giving = asyncio.Lock()
        self._is_attached = False
        #: Called whenever a token may have changed.
        self.on_change: list[Callable[[], None]] = []
        self.default = self.agent = self.files = self.dns = self.recovery = self.replication = ""
        self._changed()

    @property
    def given(self) -> dict[str, str]:
        """The tokens that were set over HTTP, by name."""
        return dict(self._given)

    @property
    def secrets(self) -> list[str]:
        """All tokens, including the configured ones that are overridden."""
        return [*self._configured.values(), *self._given.values()]

    def follow(self, config: Config) -> None:
        """Apply the tokens of `config`."""
        self._configured = {
            "default": config.token_default.reveal(),
            "agent": config.token_agent.reveal(),
            "config_file_service_registration": config.token_files.reveal(),
            "dns": config.token_dns.reveal(),
            "agent_recovery": config.token_recovery.reveal(),
            "replication": config.token_replication.reveal(),
        }
        self._changed()

    def set_attached(self, *, is_attached: bool) -> None:
        """Keep DNS from using the agent token during a live migration, so that it reveals no more than Consul does."""
        if is_attached != self._is_attached:
            self._is_attached = is_attached
            self._changed()

    def of_service(self, token: str, *, from_file: bool) -> str:
        """Return a service's effective token. Services from configuration files may fall back to the agent token."""
        return token or (self.files or self.default or self.agent if from_file else self.default)

    def slot_of(self, token: str) -> str:
        """Describe which settings hold `token`, for error messages."""
        slots = [f"acl.tokens.{name}" for name, value in (self._configured | self._given).items() if value == token]
        if not token or not slots:
            return "a previous token of this agent" if token else "no token is set for it, so the anonymous token"
        return f"this agent's {' or '.join(slots)}"

    def named(self, error: RostraError, token: str, *, of: str = "") -> RostraError:
        """If `error` is Denied, return a copy whose message says where `token` came from. Otherwise return `error`.

        `of` is the ID of the service whose registration supplied the token, if any.
        """
        if not isinstance(error, Denied):
            return error
        whose = f"the token of the registration of {of}" if of else self.slot_of(token)
        return Denied(f"{error.message} ({whose} decided)", error.reason)

    async def give(self, name: str, token: str) -> None:
        """Set one of the agent's tokens, or unset it if `token` is "". Raises Internal if the change cannot be saved.

        `name` must be one of the values in `NAMES`, such as "default" or "agent". If the disk hangs, the change applies
        after a grace period, and is saved later.
        """
        async with self._giving:
            given = {each: value for each, value in {**self._given, name: token}.items() if value}
            if self._path is not None and self._writer is not None:
                try:
                    await self._writer.write(partial(write_durably, self._path, json.dumps(given).encode()))
                except OSError as e:
                    raise Internal(f"cannot keep the token in {self._path}: {e.strerror}") from None
            self._given = given
        self._changed()

    def _changed(self) -> None:
        self.default = self._given.get("default") or self._configured.get("default", "")
        self.agent = self._given.get("agent") or self._configured.get("agent", "") or self.default
        own = "config_file_service_registration"
        self.files = self._given.get(own) or self._configured.get(own, "")
        self.dns = self._given.get("dns") or self._configured.get("dns", "") or self.default
        if not self._is_attached:
            self.dns = self.dns or self._given.get("agent", "")
        self.recovery = self._given.get("agent_recovery") or self._configured.get("agent_recovery", "")
        self.replication = self._given.get("replication") or self._configured.get("replication", "")
        for callback in self.on_change:
            callback()


def keep_agent_token(directory: Path, token: str) -> None:
    """Save the agent token before the agent starts, for `Tokens(directory)` to load. Raises OSError."""
    write_durably(directory / FILE_NAME, json.dumps({**_read(directory / FILE_NAME), "agent": token}).encode())


def _read(path: Path) -> dict[str, str]:
    return read_essential(path, _parse, "remove it and set the tokens again with `rostra acl set-agent-token`") or {}


def _parse(data: bytes) -> dict[str, str]:
    kept = json.loads(data)
    if not all(isinstance(token, str) for token in kept.values()):
        raise TypeError("expected a string")
    return {NAMES[name]: token for name, token in kept.items() if name in NAMES}
