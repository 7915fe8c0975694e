"""Reads what a Consul agent's API hides or reports stale: its configuration files and its data directory."""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from rostra.cli.api import ApiError, Client, Json, path
from rostra.runtime.parsing.inputs import read_json

if TYPE_CHECKING:
    from rostra.agent.config.as_written import ConfigFiles
    from rostra.agent.settings.table import Definition


CONFIG_DIR = "/etc/consul.d"
_ANONYMOUS = "00000000-0000-0000-0000-000000000002"


def revealed(definition: Definition) -> Json:
    """Return a definition from a file as plain JSON, with its secrets."""
    return dict(json.loads(json.dumps(definition.value, default=lambda secret: secret.reveal())))


def sidecar_in(service: Json) -> Json:
    """Return the sidecar's part of a service definition, or {}."""
    return (service.get("connect") or {}).get("sidecar_service") or {}


class ConsulHost:
    """The state of this host's Consul agent. `problems` names what could not be read."""

    def __init__(self, source: Client, paths: Sequence[str]) -> None:
        from rostra.agent.config.as_written import ConfigFiles

        self.source = source
        self.problems: list[str] = []
        self.about: Json = {}
        try:
            self.about = source.get(path("agent", "self"))
        except ApiError as e:
            if e.code == 429 or e.code >= 500:
                raise
            self.problems.append(f"cannot read the settings of Consul's agent: use a token with agent:read ({e.text})")
        self.debug_config: Json = self.about.get("DebugConfig") or {}
        self.data_dir: str = self.debug_config.get("DataDir") or ""
        self.paths = paths or ([CONFIG_DIR] if self.data_dir and os.path.isdir(CONFIG_DIR) else [])
        self.files = ConfigFiles(self.paths)
        self.problems += [f"Consul's configuration: {problem}" for problem in self.files.problems]
        #: What was registered over HTTP, by ID, as Consul stores it.
        self.stored_services = self._stored("services", "Service", "ID")
        self.stored_checks = self._stored("checks", "Check", "CheckID")
        #: What the files define, by ID.
        self.file_services = {one.get("id") or one["name"]: one for one in map(revealed, self.files.services)}
        self.file_checks = self._file_checks()
        self.tokens = self._tokens()

    def service_token(self, service_id: str) -> str:
        """Return the token that Consul registers a service with, or ""."""
        if service_id in self.stored_services:
            return str(self.stored_services[service_id].get("Token") or self.tokens.get("default", ""))
        return str(self.file_services.get(service_id, {}).get("token") or self.file_token)

    def sidecar_token(self, service_id: str) -> str:
        """Return the token of a service's sidecar, or "" if it has none of its own."""
        stored = self.stored_services.get(f"{service_id}-sidecar-proxy", {})
        defined = sidecar_in(self.file_services.get(service_id, {}))
        return str(stored.get("Token") or defined.get("token", ""))

    def check_token(self, check_id: str) -> str:
        """Return a check's own token, or ""."""
        stored = self.stored_checks.get(check_id, {})
        return str(stored.get("Token") or self.file_checks.get(check_id, {}).get("token", ""))

    @property
    def file_token(self) -> str:
        """Return the token of definitions that have none in their file."""
        return self.tokens.get("config_file_service_registration") or self.tokens.get("default", "")

    def _stored(self, kind: str, field: str, id_field: str) -> dict[str, Json]:
        found = {}
        directory = os.path.join(self.data_dir, kind)
        try:
            if self.data_dir and kind in os.listdir(self.data_dir):
                for name in os.listdir(directory):
                    file = os.path.join(directory, name)
                    if os.path.isfile(file) and not name.endswith(".tmp"):
                        stored = read_json(file)
                        found[stored[field][id_field]] = stored
        except (OSError, ValueError, KeyError, TypeError) as e:
            self.problems.append(f"cannot read {directory}: run this as root on the Consul agent's host ({e})")
        return found

    def _file_checks(self) -> dict[str, Json]:
        found = {one.get("id") or one.get("check_id") or one["name"]: one for one in map(revealed, self.files.checks)}
        sidecars = {f"{service_id}-sidecar-proxy": sidecar_in(one) for service_id, one in self.file_services.items()}
        for service_id, service in (sidecars | self.file_services).items():
            # The files' `checks` come before `check` in Consul's numbering.
            checks = [one for one in (*service.get("checks", ()), service.get("check")) if one]
            for number, one in enumerate(checks, 1):
                default_id = f"service:{service_id}" + (f":{number}" if len(checks) > 1 else "")
                found[one.get("id") or one.get("check_id") or default_id] = one
        return found

    def _tokens(self) -> dict[str, str]:
        has_persistence = self.files.values.get("keep_tokens") or self.debug_config.get("ACLEnableTokenPersistence")
        tokens = agent_tokens(self.files, self.data_dir if has_persistence else "")
        if self.debug_config.get("ACLsEnabled"):
            try:  # only this shows a default token that was set without persistence
                default = self.source.with_token("").get(path("acl", "token", "self"))
                tokens["default"] = "" if default["AccessorID"] == _ANONYMOUS else default["SecretID"]
            except ApiError as e:
                if e.code == 429 or e.code >= 500:
                    self.problems.append(f"cannot ask Consul's agent for its default token: {e.text}")
        return {name: secret for name, secret in tokens.items() if secret}


_TOKEN_SETTINGS = {
    "default": "token_default",
    "agent": "token_agent",
    "config_file_service_registration": "token_files",
    "dns": "token_dns",
    "agent_recovery": "token_recovery",
}


def agent_tokens(files: ConfigFiles, data_dir: str) -> dict[str, str]:
    """Return an agent's tokens by their keys in `acl.tokens`. Tokens in `data_dir` replace those of the files."""
    values: Json = files.values
    tokens = {name: values[setting].reveal() for name, setting in _TOKEN_SETTINGS.items() if setting in values}
    with suppress(OSError, ValueError):  # usually there is no such file
        stored = read_json(os.path.join(data_dir, "acl-tokens.json")) if data_dir else {}
        stored.setdefault("agent_recovery", stored.get("agent_master"))
        tokens |= {name: stored[name] for name in _TOKEN_SETTINGS if stored.get(name)}
    return tokens
