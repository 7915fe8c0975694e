"""`rostra recover rebuild`: sets up the first server of a lost cluster from a snapshot and the recovery key.

All checks run before any file is written. `server/backup/rebuild.py` builds the state and writes the data directory.
This module loads or creates the server's configuration, and makes sure that no server of the cluster is still running.
"""

import json
import os
import socket
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from rostra.cli.api import Json
from rostra.cli.command import Call, Command, Flag
from rostra.cli.commands.cluster import recover_compare
from rostra.cli.commands.cluster.recovery_key import KEY_FLAG
from rostra.cli.commands.cluster.snapshot import opened_with_key
from rostra.cli.commands.setup.init import FILE_NAME, OFFLINE_START, refuse_stdout, save_secret, start_in_background
from rostra.cli.errors import Failed, UsageError, failing, failing_on_local_error
from rostra.cli.output import despite_output_errors, joined, note, say, warn
from rostra.cli.stop_signals import unwinding_on_stop
from rostra.cli.streams import is_stream
from rostra.runtime.consul_version import ANNOUNCED, CURRENT, is_called_consul
from rostra.runtime.parsing.inputs import read_secret
from rostra.wire.conventions.site_changes import describe, to_json
from rostra.wire.values.shell import shell_words

if TYPE_CHECKING:
    from rostra.agent.config import Config
    from rostra.server.backup.rebuild import Rebuild
    from rostra.server.backup.verify import Saved
    from rostra.server.members.bootstrap_file import ServerInfo
    from rostra.server.state.tables import Tables

#: How long a lost server's address may take to respond. A busy server must not pass for a lost one.
PROBE_S = 10.0


class _Tokens(NamedTuple):
    """The ACL tokens of a rebuilt cluster. All fields are empty if it has no ACLs."""

    management: str = ""  # the secret of the new management token
    agent: str = ""  # the secret of this server's new agent token, if its configuration persists tokens
    still_valid: Sequence[str] = ()  # the accessor IDs of the lost servers' agent tokens that were not deleted


@despite_output_errors()
def _rebuild(call: Call) -> None:
    from rostra.server.backup.rebuild import Rebuild
    from rostra.wire.transport.dialing import set_source

    if not call.args or not call["recovery-key"]:
        raise UsageError("give the recovery key and the snapshot: -recovery-key=FILE SNAPSHOT")
    refuse_stdout(call, "management-token-file")
    with failing("Nothing was changed"), failing_on_local_error():
        saved = opened_with_key(call)
        origin = saved.origin
        config, new_text = _configuration(call, saved.tables, origin.datacenter)
        rebuild = Rebuild(saved, config.hold)
        _check_configuration(call, config, rebuild, origin.datacenter)
        _check_data_directory(call, Path(config.data_dir))
        rebuild.check_name(config.node_name)
        set_source(config.bind_addr)
        _check_no_server_runs(rebuild, origin.cluster_id)
        about_sites, losses = _compare_with_survivors(call, saved, rebuild)
        tokens = _add_tokens(call, config, rebuild)
        others = 0 if call["no-join-token"] else len(rebuild.lost) - 1
        invitation = rebuild.add_join_token(others) if others > 0 else b""
    for line in recover_compare.describe(losses):
        note(line)
    with failing("Error rebuilding the server"), failing_on_local_error():
        server = _write_files(call, config, new_text, rebuild, tokens)
    say(f"Rebuilt cluster {origin.cluster_id} from snapshot {origin.id}, with {config.node_name} as its only server.")
    if about_sites:
        say("", *about_sites)
    _show_management_token(call, rebuild, tokens.management)
    _show_next_steps(call, tokens.still_valid)
    if invitation:
        say("", f"Within an hour, run `rostra init -join=-` on each other server ({others}), and paste this:", "")
        say(f"    {rebuild.join_token(invitation, server)}")
    _warn_of_new_address(config, rebuild)
    if call["start"]:
        say()
        file = Path(call["config-dir"]) / FILE_NAME
        start_in_background(call, file, Path(config.data_dir), config.node_name, tokens.agent or tokens.management)


def _check_data_directory(call: Call, directory: Path) -> None:
    from rostra.server.backup.rebuild import check_empty

    check_empty(directory)
    if call["start"] and directory.exists() and directory.stat().st_uid != os.geteuid():
        raise Failed(f"{directory} belongs to another user: omit -start, and start the agent as that user")


def _add_tokens(call: Call, config: Config, rebuild: Rebuild) -> _Tokens:
    """Add a management token to the rebuilt state, and replace the lost servers' agent tokens if possible."""
    from rostra.agent.cluster.membership.node_settings import keeps_tokens

    if not rebuild.tables.acl.rows:
        return _Tokens()
    management = _management_secret(call)
    rebuild.add_management_token(management)
    if not keeps_tokens(config):
        return _Tokens(management)
    agent = rebuild.add_agent_token(config.node_name)
    return _Tokens(management, agent, rebuild.delete_lost_agent_tokens())


def _write_files(call: Call, config: Config, new_text: str, rebuild: Rebuild, tokens: _Tokens) -> ServerInfo:
    """Write the management token's file, the configuration `new_text` if there is one, and the data directory."""
    from rostra.agent.cluster.access.tokens import FILE_NAME as TOKENS_FILE_NAME

    directory = Path(config.data_dir)
    token_file = call["management-token-file"]
    if tokens.management and token_file and not _has_secret(token_file):
        save_secret(token_file, tokens.management)
    if new_text:
        _write_configuration(Path(call["config-dir"]) / FILE_NAME, new_text, directory)
    files = {TOKENS_FILE_NAME: json.dumps({"agent": tokens.agent}).encode()} if tokens.agent else {}
    with _as_owner_of(directory):
        return rebuild.write(
            directory,
            config.node_name,
            files=files,
            node_id=config.node_id,
            address=_address(config),
            rpc_port=config.server_port,
        )


def _show_management_token(call: Call, rebuild: Rebuild, secret: str) -> None:
    from rostra.server.state.federation.primary import followed

    token_file = call["management-token-file"]
    valid = "The primary's global tokens work" if followed(rebuild.tables) else "The snapshot's tokens still work"
    if secret and token_file:
        say("", f"{valid}, and so does the management token in {token_file}.")
    elif secret:
        say("", f"{valid}. This new management token is shown only once:", "")
        say(f"    {secret}")


def _show_next_steps(call: Call, still_valid: Sequence[str]) -> None:
    from rostra.server.recovery.report import describe_closed_locks

    say("", *describe_closed_locks())
    if not call["start"]:
        say("", "Start the server, or its systemd units:", "")
        say(f"    rostra agent -config-dir={shell_words(call['config-dir'])}")
    if still_valid:
        say("", "These agent tokens of the lost servers are still valid. Delete each once no agent uses it:", "")
        say(*(f"    rostra acl token delete -accessor-id={shell_words(accessor)}" for accessor in still_valid))


def _warn_of_new_address(config: Config, rebuild: Rebuild) -> None:
    if _address(config) not in (addresses := [lost.address for lost in rebuild.lost]):
        warn(f"the lost servers had other addresses ({', '.join(addresses)}). Clients reconnect only when an")
        note(
            "entry in their retry_join leads to a new server; otherwise change it, and send each client's agent SIGHUP."
        )


def _address(config: Config) -> str:
    return config.advertise_addr or config.bind_addr


def _configuration(call: Call, tables: Tables, datacenter: str) -> tuple[Config, str]:
    """Return the server's configuration, and the text of the file to write if the host has none yet."""
    from rostra.agent.config import ConfigErrors, load

    directory = Path(call["config-dir"])
    words = [f"-config-dir={directory}"] if directory.is_dir() else []
    try:
        if (config := load(words)).data_dir:
            return config, ""
    except ConfigErrors as e:
        if any((directory / name).exists() for name in (FILE_NAME, "rostra.json")):
            raise Failed(joined(map(str, e.problems))) from None
    if not tables.acl.rows or (directory / FILE_NAME).exists():
        raise Failed(f"put the server's configuration, with its data_dir, into {directory} first")
    settings = {
        "node_name": call["node"] or socket.gethostname().partition(".")[0],
        "datacenter": datacenter,
        "data_dir": str(Path(call["data-dir"]).absolute()),
        "bind_addr": call["bind"],
        "client_addr": call["client"],
        "consul_api": call["consul-api"] or (CURRENT if is_called_consul() else ""),
        "server": True,
    }
    acl = {"enabled": True, "default_policy": "deny", "enable_token_persistence": True}
    acl["token_secrets"] = "sealed" if tables.token_keys.rows else ""
    text = f"# Made by rostra recover rebuild.\n{_hcl(settings)}{OFFLINE_START}\nacl {{\n{_hcl(acl, '  ')}}}\n"
    try:
        return load([*words, f"-hcl={text}"]), text
    except ConfigErrors as e:
        raise Failed(joined(map(str, e.problems))) from None


def _hcl(settings: Mapping[str, object], indent: str = "") -> str:
    return "".join(f"{indent}{name} = {json.dumps(value)}\n" for name, value in settings.items() if value)


def _check_configuration(call: Call, config: Config, rebuild: Rebuild, datacenter: str) -> None:
    """Refuse a configuration with which the server would not start, or would lose or expose data."""
    where = f"the configuration in {call['config-dir']}"
    tables = rebuild.tables
    for flag, value in (("node", config.node_name), ("bind", config.bind_addr), ("data-dir", config.data_dir)):
        given = os.path.abspath(call[flag]) if flag == "data-dir" else call[flag]
        if flag in call.given and given != (os.path.abspath(value) if flag == "data-dir" else value):
            raise Failed(
                f"-{flag}={call[flag]} contradicts {where}, which has {value}: omit the flag, or edit the file"
            )
    if call["client"] and tuple(call["client"].split()) != tuple(config.client_addrs):
        raise Failed(f"-client={call['client']} contradicts {where}: omit the flag, or edit the file")
    if not config.server or config.non_voting_server:
        raise Failed(f"{where} is not that of a voting server")
    if config.datacenter != datacenter:
        raise Failed(f"{where} has datacenter {config.datacenter}, but the snapshot is from {datacenter}")
    if tables.acl.rows and not config.acl_enabled:
        raise Failed(f"the cluster has ACLs, but {where} disables them: set acl.enabled = true")
    if tables.token_keys.rows and config.acl_token_secrets != "sealed":  # noqa: S105
        raise Failed(f'the server would erase the sealed token secrets: set acl.token_secrets = "sealed" in {where}')
    with socket.socket(socket.AF_INET6 if ":" in config.bind_addr else socket.AF_INET) as probe:
        try:
            probe.bind((config.bind_addr, 0))
        except OSError:
            raise Failed(f"{config.bind_addr} is not an address of this host: correct -bind or bind_addr") from None


def _check_no_server_runs(rebuild: Rebuild, cluster_id: str) -> None:
    """Fail if a server of the cluster, old or already rebuilt, is running: a rebuild would split the cluster in two."""
    import asyncio
    import tempfile

    from rostra.agent.cluster.membership.join import AgentInfo, discover
    from rostra.server.backup.rebuild import certified_identity, join_addresses

    running: list[str] = []

    def answered(address: str, info: AgentInfo) -> None:
        if info.role == "server":
            running.append(f"{info.name} ({address})")

    with unwinding_on_stop(), tempfile.TemporaryDirectory() as directory:
        identity = certified_identity(rebuild.tables, Path(directory), "rebuild")
        asyncio.run(discover(join_addresses(rebuild.lost), identity, timeout_s=PROBE_S, on_agent=answered))
    if running:
        raise Failed(
            f"cluster {cluster_id} still has a running server: {', '.join(sorted(running))}. Rebuild only one server,"
            " and add the others with `rostra init -join`. If a server's data survived, use `rostra recover plan`"
        )


def _compare_with_survivors(call: Call, saved: Saved, rebuild: Rebuild) -> tuple[list[str], Json]:
    """Return the effect on linked sites, and what the clients lose. Without -force, fail if a protection would end.

    One failure has all reasons, because -force overrides them all.
    """
    about_sites = []
    reasons = []
    try:
        about_sites = _compare_with_linked_sites(rebuild, force=call["force"])
    except Failed as e:
        reasons.append(e.message)
    losses = recover_compare.compare(saved, call["client-report"])  # `saved` may now have a primary's newer data
    if losses["Denies"] and not call["force"]:
        lines = recover_compare.describe(losses)
        reasons += ["the rebuild would end denies.", *lines, "After that, or to end these denies, add -force."]
    if reasons:
        raise Failed(joined(reasons))
    return about_sites, losses


def _compare_with_linked_sites(rebuild: Rebuild, *, force: bool) -> list[str]:
    """Return the lines that describe the effect on linked sites. Without `force`, fail if one may be newer."""
    import asyncio

    from rostra.server.federation.rebuilding import reconcile
    from rostra.server.state.federation.primary import followed

    findings = asyncio.run(reconcile(rebuild.tables, rebuild.index, int(time.time() * 1000)))
    if findings.primary:
        return [f"It follows {findings.primary}, and has that datacenter's current ACLs, entries and intentions."]
    for name, reason in sorted(findings.unreached.items()):
        warn(f"cannot compare the snapshot with {name} ({reason}).")
    if not findings.needs_force:
        return []
    if not findings.sites:
        if force:
            return [
                "Whatever was revoked after the snapshot is valid again. After the start, see `rostra link status`."
            ]
        raise Failed(
            f"{', '.join(findings.unknown)} may have revocations that the snapshot lacks. To keep them, repeat this"
            " command once the comparison is possible. To rebuild with the snapshot's data now, add -force."
        )
    newer = " or ".join(findings.newer)
    lines = list(describe(to_json(findings.sites), is_done=force))
    remedy = f"run `rostra link promote` in {newer}"
    if (primary := followed(rebuild.tables)) in findings.unreached:
        remedy = f"wait until the primary, {primary}, is reachable (or, if it is lost, {remedy})"
    if force:
        return [*lines, f"To get the newer data, {remedy}, and then run `rostra link follow PRIMARY` here."]
    raise Failed(
        joined(
            [
                f"the snapshot is older than the data in {', '.join(findings.newer)}.",
                *lines,
                f"To keep the newer data, {remedy}, and then repeat this command.",
                "To rebuild with the snapshot's data, add -force.",
            ]
        )
    )


def _has_secret(token_file: str) -> bool:
    return os.path.lexists(token_file) and not is_stream(token_file)


def _management_secret(call: Call) -> str:
    if not (file := call["management-token-file"]) or not _has_secret(file):
        return str(uuid.uuid4())
    secret = read_secret(file)
    try:
        uuid.UUID(secret)
    except ValueError:
        raise Failed(f"{file}: a token's secret must be a UUID") from None
    return secret


def _write_configuration(file: Path, text: str, data_dir: Path) -> None:
    file.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o640), "w") as out:
        if os.geteuid() == 0 and data_dir.exists():
            os.fchown(out.fileno(), -1, data_dir.stat().st_gid)  # the agent's user must be able to read it
        out.write(text)


@contextmanager
def _as_owner_of(directory: Path) -> Iterator[None]:
    """Switch from root to the directory's owner, so that the files written belong to the agent's user."""
    owner = directory.stat() if os.geteuid() == 0 and directory.exists() else None
    if owner is None or owner.st_uid == 0:
        yield
        return
    group = os.getegid()
    os.setegid(owner.st_gid)
    os.seteuid(owner.st_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(group)


COMMAND = Command(
    "recover rebuild -recovery-key=FILE [options] SNAPSHOT",
    "Rebuild a cluster that has lost all servers, from a snapshot",
    _rebuild,
    (
        KEY_FLAG,
        Flag("config-dir", f"Configuration directory; {FILE_NAME} is written if needed.", default="/etc/rostra.d"),
        Flag("data-dir", "Data directory, for a new configuration. It must be empty.", default="/var/lib/rostra"),
        Flag("node", "Node name, for a new configuration. Default: the host name, up to its first dot."),
        Flag("bind", "Address for other nodes, for a new configuration. Default: this host's private address."),
        Flag("client", "Address of the HTTP API and DNS, for a new configuration. Default: 127.0.0.1."),
        Flag("consul-api", "Consul API version, for a new configuration: 1.8 or 1.22.", values=tuple(ANNOUNCED)),
        Flag("management-token-file", "Save the new management token in this file, or use the one that it has."),
        Flag("start", "Start the agent in the background, as `rostra init -start` does.", "switch"),
        Flag("no-join-token", "Do not create a join token for the other servers.", "switch"),
        Flag("client-report", "A file from `recover report`, to list what the snapshot lacks. Repeatable.", "texts"),
        Flag("force", "Rebuild even if a linked datacenter may have newer data, or a client a newer deny.", "switch"),
    ),
    http_flags="agent",
    max_args=1,
    text="""
Run it on one host only, with no agent running there. It fills the data directory, and prints how to start the server
and add the others. Tokens, both CAs and the clients' identities are kept, so clients reconnect by themselves if their
retry_join leads to a new server. Without ACLs, put the configuration into -config-dir first. If root
runs it, the files in the data directory belong to its owner. If the snapshot lacks the mesh CA, a new one is created.
See docs/operate/disaster-recovery.md.""",
    example="rostra recover rebuild -recovery-key=recovery.key -node=s1 -bind=10.0.0.11 backup.snap",
)
