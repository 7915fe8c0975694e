"""The tokens that the agent uses by itself: of the configuration, or given over HTTP, which win until it is restarted.

With `acl.enable_token_persistence` those are kept in `acl-tokens.json` in the data directory, where Consul keeps them.
`default` stands in for a token that a request or a service does not have, `agent` is for what the agent says of its
node, `files` for services of the configuration files, `dns` for answers to DNS. Whoever asks there brings none: without
any other, the token counts that the agent got when it joined. `recovery` opens this agent's own endpoints without
the servers (`authorizers.py`). The replication token is kept, and has no use.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path

from rostra.agent.settings.table import Config
from rostra.runtime.files import write_durably
from rostra.wire.errors import BadRequest, Denied, Internal, RostraError

FILE_NAME = "acl-tokens.json"
#: Each name that a token has or had, and its own.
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
    """`directory`: where they are kept, None where they are not. Raises BadRequest for a file that cannot be read."""

    def __init__(self, directory: Path | None = None) -> None:
        self._path = directory / FILE_NAME if directory is not None else None
        self._configured: dict[str, str] = {}
        self._given: dict[str, str] = _read(self._path) if self._path is not None else {}
        self._giving = asyncio.Lock()
        #: Called when one of them is another.
        self.on_change: list[Callable[[], None]] = []
        self.default = self.agent = self.files = self.dns = self.recovery = ""
        self._changed()

    def follow(self, config: Config) -> None:
        """Take over those of the configuration."""
        self._configured = {
            "default": config.token_default.reveal(),
            "agent": config.token_agent.reveal(),
            "config_file_service_registration": config.token_files.reveal(),
            "dns": config.token_dns.reveal(),
            "agent_recovery": config.token_recovery.reveal(),
        }
        self._changed()

    def of_service(self, token: str, *, from_file: bool) -> str:
        """For a service that has `token` or "". Whoever writes the agent's files may have it speak for them."""
        return token or (self.files or self.default or self.agent if from_file else self.default)

    def slot_of(self, token: str) -> str:
        """Where an operator finds one of these tokens, for messages. Several slots may have the same."""
        slots = [f"acl.tokens.{name}" for name, value in (self._configured | self._given).items() if value == token]
        if not token or not slots:
            return "a previous token of this agent" if token else "no token is set for it, so the anonymous token"
        return f"this agent's {' or '.join(slots)}"

    def named(self, error: RostraError, token: str, *, of: str = "") -> RostraError:
        """A refusal says where its token is from. `of`: the service that has brought it, where one has."""
        if not isinstance(error, Denied):
            return error
        whose = f"the token of the registration of {of}" if of else self.slot_of(token)
        return Denied(f"{error.message} ({whose} decided)")

    async def give(self, name: str, token: str) -> None:
        """`name` is a value of NAMES; "" takes back what was given. Raises Internal where it cannot be kept."""
        async with self._giving:
            given = {each: value for each, value in {**self._given, name: token}.items() if value}
            if self._path is not None:
                try:
                    await asyncio.to_thread(write_durably, self._path, json.dumps(given).encode())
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
        self.dns = self.dns or self._given.get("agent", "")
        self.recovery = self._given.get("agent_recovery") or self._configured.get("agent_recovery", "")
        for callback in self.on_change:
            callback()


def keep_agent_token(directory: Path, token: str) -> None:
    """Before the agent starts: what `Tokens(directory)` finds there. Raises OSError."""
    write_durably(directory / FILE_NAME, json.dumps({**_read(directory / FILE_NAME), "agent": token}).encode())


def _read(path: Path) -> dict[str, str]:
    try:
        kept = json.loads(path.read_bytes())
        return {NAMES[name]: str(token) for name, token in kept.items() if name in NAMES}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, AttributeError) as e:
        why = e.strerror if isinstance(e, OSError) else "it is not a map of tokens by name"
        raise BadRequest(f"cannot read the tokens in {path}: {why}; fix or remove it") from None
