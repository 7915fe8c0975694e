"""Collect the facts that `rostra doctor` evaluates.

Each probe runs in its own thread, so a probe that hangs does not delay the others.
"""

import math
import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rostra import __version__
from rostra.agent.config import Config
from rostra.cli.doctor import host, servers, startup
from rostra.cli.doctor.facts import AgentStatus, Facts, Redirect
from rostra.runtime.network.redirects import UNIT_DIR, WANTS, confirmed_tables, listed_table, loaded_rules
from rostra.runtime.process import build
from rostra.wire.errors import RostraError
from rostra.wire.values.shell import shell_words

#: Timeout of one batch of concurrent probes.
WITHIN_S = 10.0

Probes = dict[str, Callable[[], object]]
#: The lock file of each unit's main process.
_LOCKS = {"rostra": "agent.lock", "rostra-server": "server/lock", "rostra-proxies": "proxies.lock"}
#: An executable mapping of a deleted file. Those of memfd and shared memory never had a name.
_REPLACED = re.compile(r"^\S+ r-xp \S+ \S+ \d+ +(/(?!memfd:|dev/).*) \(deleted\)$", re.MULTILINE)
#: The directory of a bundle's interpreter. No other Python lacks a version in its file name. dpkg and rpm add a suffix.
_BUNDLE = re.compile(r" (/.*)/bin/python(?:\.dpkg-\w+|;\w+)?(?: \(deleted\))?$", re.MULTILINE)
#: Exists if the host was booted with systemd: see sd_booted(3).
SYSTEMD_DIR = Path("/run/systemd/system")


def gather(
    config: Config | None,
    config_paths: Iterable[str],
    problems: tuple[str, ...],
    https_problem: str,
    ask_agent: Callable[[], tuple[AgentStatus | None, tuple[str, ...]] | Exception],
) -> Facts:
    """Run all probes and return the facts that they found.

    `ask_agent` runs first, in a thread, and returns the agent's status and the addresses of the servers that the agent
    knows. If it returns an exception instead, that exception is raised before any other probe runs.
    """
    if config is None:
        return Facts(time.time(), __version__, config_problems=problems)
    response = _within(WITHIN_S, {"api": ask_agent})[0].get("api") or (None, ())
    if isinstance(response, Exception):
        raise response
    api, peers = response
    if api is not None and api.is_config_unknown:  # the default ports may belong to another program
        return Facts(time.time(), __version__, build.BUILD, config=config, api=api)
    probes = _host_probes(config, config_paths, api)
    if config.data_dir and not config.dev:
        probes |= _data_dir_probes(config, config_paths, peers)
    known, unfinished = _within(WITHIN_S, probes)
    if "resolver" in unfinished and not host.resolver_should_work(config):
        del unfinished["resolver"]  # a slow resolver that is not meant to know these names leaves nothing untested
    sync_s = known.pop("sync_s", math.inf)  # no result means that the disk hangs
    if "disk" in known:
        known["disk"] = known["disk"]._replace(sync_s=sync_s)
    if config.dev:  # no lock file names a development agent's process
        own = [one.pid for one in known.get("listeners", ()) if one.number == config.http_port and one.pid]
        known["agent"] = host.process(own[0]) if own else None
    asked: servers.Found = known.pop("servers", None) or servers.Found()
    certificates = tuple(one for one in (known.pop("node", None), known.pop("https", None)) if one is not None)
    return Facts(
        time.time(),
        __version__,
        build.BUILD,
        https_problem=https_problem,
        config=config,
        ports=host.ports(config),
        api=api,
        certificates=certificates,
        servers=asked.servers,
        joins=asked.joins,
        no_identity=asked.problem,
        join_token_problem=asked.token_problem,
        uses_join_token=asked.uses_join_token,
        unfinished=unfinished,
        **known,
    )


def _host_probes(config: Config, config_paths: Iterable[str], api: AgentStatus | None) -> Probes:
    """Return the probes that apply to every agent."""
    proxies = [number for _, number in api.proxies] if api is not None else []
    secrets = [
        part
        for setting in (config.encrypt, config.join_token, config.token_management, config.token_agent)
        for part in setting.reveal().split(",")
    ]
    secrets += [config.token_default.reveal(), config.token_files.reveal()]
    secrets += [config.token_dns.reveal(), config.token_recovery.reveal()]
    secrets += [config.token_replication.reveal(), config.link_token.reveal()]
    secrets += [str(one.value.get("token", "")) for one in (*config.services, *config.checks, *config.watches)]
    return {
        "config_files": lambda: host.config_files(config_paths, secrets),
        "foreign_addresses": lambda: host.foreign_addresses(config),
        "redirects": redirects,
        "has_firewall_rules": has_firewall_rules,
        "dns": lambda: host.ask_agent_dns(config),
        "resolver": lambda: host.ask_resolver(config),
        "recursors": lambda: host.ask_recursors(config),
        "listeners": lambda: host.listeners([*(port.number for port in host.ports(config)), *proxies]),
        "https": lambda: host.certificate(config.https_cert_file) if config.https_cert_file else None,
        "served_certificates": lambda: host.served_certificates(config) if api else (),
    }


def _data_dir_probes(config: Config, config_paths: Iterable[str], peers: tuple[str, ...]) -> Probes:
    """Return the probes of the data directory, and the probe of the servers, which needs the node's identity."""
    data_dir = config.data_dir
    return {
        "user": lambda: host.owner(data_dir),
        "data_files": lambda: host.data_files(data_dir),
        "disk": lambda: host.disk(data_dir),
        "sync_s": lambda: host.sync_s(data_dir),
        "format_problem": lambda: startup.format_problem(config),
        "files_problem": lambda: startup.files_problem(config),
        "agent": lambda: host.holder(Path(data_dir) / "agent.lock"),
        "server_process": lambda: host.holder(Path(data_dir) / "server" / "lock"),
        "replaced_libraries": lambda: replaced_libraries(data_dir),
        "node": lambda: host.certificate(str(Path(data_dir) / "tls" / "issued.pem")),
        "trusts_secret": lambda: startup.trusts_secret(config),
        "recovery_keys": lambda: tuple(str(key) for one in config_paths for key in Path(one).glob("recovery.key")),
        "without_systemd": lambda: replacements(data_dir, config_paths),
        "servers": lambda: servers.ask(config, peers, config_paths),
    }


def _within(seconds: float, probes: Mapping[str, Callable[[], object]]) -> tuple[dict[str, Any], dict[str, str]]:
    """Run the probes concurrently. Return the results that arrived in time, and the reason for each missing result.

    The threads of probes that hang are abandoned.
    """
    found: dict[str, Any] = {}
    errors: dict[str, str] = {}

    def run(name: str, probe: Callable[[], object]) -> None:
        try:
            found[name] = probe()
        except (OSError, ValueError, TypeError, RostraError) as error:
            errors[name] = f"its probe failed: {error}"

    threads = [threading.Thread(target=run, args=one, daemon=True) for one in probes.items()]
    for thread in threads:
        thread.start()
    until = time.monotonic() + seconds
    for thread in threads:
        thread.join(max(0.0, until - time.monotonic()))
    finished = dict(found)
    late = f"its probe did not finish within {seconds:g} s"
    return finished, {name: errors.get(name, late) for name in probes if name not in finished}


# Probes for the effects of a host's routine maintenance: firewall reloads and updates of libraries.


def redirects() -> tuple[Redirect, ...]:
    """Return the state of each confirmed redirect to a transparent proxy. Raises OSError."""
    return tuple(Redirect(table, _is_in_force(table), _has_keeper(table)) for table in confirmed_tables())


def _is_in_force(table: str) -> bool | None:
    return bool(loaded_rules(table)) if os.geteuid() == 0 else None


def _has_keeper(table: str) -> bool:
    keeper = re.compile(f"\0keep-redirect\0.*{table.replace('_', '-')}[.]nft".encode())
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if keeper.search((process / "cmdline").read_bytes()):
                return True
    return False


def has_firewall_rules() -> bool | None:
    """Return whether the Ansible role's rules are loaded, or None if they are not enabled or only root could tell."""
    if os.geteuid() or not (UNIT_DIR / WANTS / "rostra-firewall.service").exists():
        return None
    return any("rule" in one for one in listed_table("rostra"))


def replaced_libraries(data_dir: str) -> dict[str, list[str]] | None:
    """Return, by unit, the libraries that its main process loaded before an update. Return None without permission."""
    found = {}
    for unit, lock in _LOCKS.items():
        if not (process := host.holder(Path(data_dir, lock))):
            continue
        try:
            mappings = _mappings(process.pid)
        except PermissionError:
            return None
        if names := _replaced_in(mappings, is_supervisor=unit == "rostra-proxies"):
            found[unit] = names
    return found


def _mappings(pid: int) -> str:
    return Path(f"/proc/{pid}/maps").read_text(errors="replace")


def _replaced_in(mappings: str, *, is_supervisor: bool) -> list[str]:
    paths = _REPLACED.findall(mappings)
    root = next(iter(_BUNDLE.findall(mappings)), "")
    if is_supervisor:  # it is meant to outlive upgrades of Rostra, which replace its bundle or its Python packages
        paths = [one for one in paths if "/site-packages/" not in one and not (root and one.startswith(f"{root}/"))]
    elif root and build.BUNDLE and build.read_bundle(root) != build.BUNDLE:  # each build has its own directory
        return ["Rostra"]
    return sorted({Path(path).name for path in paths})


def replacements(data_dir: str, config_paths: Iterable[str]) -> dict[str, str]:
    """Return the replacement for each piece of advice that needs systemd, or nothing if systemd runs the agent."""
    log = Path(data_dir, "agent.log")  # `rostra init -start` creates it
    if SYSTEMD_DIR.exists() and (not log.exists() or (UNIT_DIR / WANTS / "rostra.service").exists()):
        return {}
    flags = (f"-config-{'dir' if os.path.isdir(one) else 'file'}={one}" for one in config_paths)
    start = f"`{shell_words('rostra', 'agent', *flags)}`"
    agent = host.holder(Path(data_dir, "agent.lock"))
    restart = f"`kill {agent.pid}`, wait for it to exit, then {start}" if agent else start
    output = str(log) if log.exists() else "the agent's output"
    return {
        "`systemctl start rostra`": start,
        "`systemctl restart rostra`": restart,
        "`systemctl start rostra-server`": restart,  # the server process is a child of the agent
        "`systemctl restart rostra-server`": restart,
        "`systemctl reload rostra`": f"`kill -HUP {agent.pid}`" if agent else start,
        "`journalctl -u rostra`": output,
        "`journalctl -u rostra-server`": output,
        "set `LimitNOFILE=65536` in the systemd unit, and restart it": f"run `ulimit -n 65536`, then {restart}",
    }
