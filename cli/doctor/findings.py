"""The table of the tests of `rostra doctor`, and their evaluation against the collected facts. Does no IO.

Each test states a condition that holds on a healthy host. Scripts rely on the tests' names, so a name never changes;
docs/reference/diagnostics.md lists them all. If a test fails only because another test (listed in its `because`)
failed, it is reported as skipped. A test that lacks the facts it needs does not pass: it returns `NotRun` with the
reason.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from rostra.cli.doctor import checklist, links
from rostra.cli.doctor.facts import (
    AgentStatus,
    Facts,
)
from rostra.cli.doctor.judges import cluster, credentials, dns, files, processes, sites, upkeep
from rostra.cli.doctor.judges.verdict import (
    NO_AGENT,
    NO_CONFIG,
    UNKNOWN_CONFIG,
    NotRun,
    Problem,
    Verdict,
    not_applicable,
)

FAULT = "fault"
HEALTHY = "healthy"
UNKNOWN = "unknown"

#: Tests that need only the agent's responses, and neither its configuration nor its host.
_API_ONLY = (
    *("http-fast-path", "consul-api", "proxy-tokens", "envoy", "config-entries", "leader", "offline-start", "parts"),
    *("links", "imports", "mesh-gateways", "link-levels", "replication", "local-overrides", "migration"),
    *("agent-rights", "refused-traffic", "server-health"),
)


class Test(NamedTuple):
    name: str
    holds: str
    fix: str
    judge: Callable[[Facts], Verdict]
    because: tuple[str, ...] = ()  # tests whose failure explains a failure of this one
    notes: Callable[[Facts], Sequence[str]] | None = None  # remarks that are not failures
    needs: tuple[str, ...] = ()  # probes of `examine.gather`: the test is skipped if one of them did not finish


class Finding(NamedTuple):
    """One line of the report of `rostra doctor`.

    `status` is FAULT, HEALTHY or UNKNOWN. For FAULT, `found` describes the problem and `fix` says how to fix it. For
    HEALTHY, `found` may hold an informational note. For UNKNOWN, `not_run` says why the test did not run.
    """

    name: str
    status: str
    holds: str
    found: str = ""
    fix: str = ""
    not_run: NotRun | None = None


def examine(facts: Facts) -> list[Finding]:
    """Run all tests in order. A test with several problems or notes gives several findings."""
    verdicts = {test.name: _verdict(test, facts) for test in TESTS}
    failed = {name for name, verdict in verdicts.items() if isinstance(verdict, list) and verdict}
    findings = []
    for test in TESTS:
        faults = verdicts[test.name]
        if test.name in failed and (causes := [cause for cause in test.because if cause in failed]):
            faults = NotRun(f"it depends on {causes[0]}, which failed")
        if isinstance(faults, NotRun):
            findings.append(Finding(test.name, UNKNOWN, test.holds, not_run=faults))
            continue
        lines = [Finding(test.name, FAULT, test.holds, f.found, f.fix or test.fix) for f in faults]
        lines += [Finding(test.name, HEALTHY, test.holds, note) for note in (test.notes(facts) if test.notes else ())]
        findings += lines or [Finding(test.name, HEALTHY, test.holds)]
    for command, instead in facts.without_systemd.items():
        findings = [
            one._replace(found=one.found.replace(command, instead), fix=one.fix.replace(command, instead))
            for one in findings
        ]
    return findings


def _verdict(test: Test, facts: Facts) -> list[Problem] | NotRun:
    if facts.config is None and test.name != "configuration":
        return NO_CONFIG
    if facts.api is not None and facts.api.is_config_unknown and test.name not in _API_ONLY:
        return _verdict_without_config(test, facts.api)
    verdict = test.judge(facts)
    found = verdict if isinstance(verdict, NotRun) else list(verdict)
    if reasons := [facts.unfinished[probe] for probe in test.needs if probe in facts.unfinished]:
        return found if isinstance(found, list) and found else NotRun(reasons[0])
    return found


def _verdict_without_config(test: Test, api: AgentStatus) -> list[Problem] | NotRun:
    """Judge a test of the host when only the agent's address is known. A response proves that the agent runs."""
    if test.name == "agent":
        fix = "start the agent, or correct its address with -http-addr"
        return [Problem(api.error, fix)] if api.error else []
    if test.name == "agent-answers":
        return NO_AGENT if api.error else []
    return UNKNOWN_CONFIG


#: Tests whose failure keeps an agent from starting.
_STOPPERS = (
    *("config-access", "secret-files", "data-owner", "data-format", "data-writable", "disk-space", "disk-files"),
    *("data-files", "address", "port-taken", "https-certificate", "join-token"),
)
_NO_ANSWER = ("agent", "agent-answers", *_STOPPERS)


def _of_checklist(item: checklist.Item) -> Test:
    """Turn an item of the production checklist into a test that only adds notes."""

    def judge(facts: Facts) -> Verdict:
        return not_applicable("a development agent is not for production") if facts.config and facts.config.dev else []

    def notes(facts: Facts) -> list[str]:
        if why := facts.unfinished.get(item.probe):
            return [f"not tested, because {why}"]
        return [f"{risk}. Fix: {fix}" for risk, fix in item.advise(facts.config, facts)] if facts.config else []

    return Test(item.name, item.holds, "follow the note", judge, notes=notes)


TESTS = (
    Test(
        "configuration",
        "the configuration is valid",
        "correct the error, and check with `rostra validate DIRECTORY`",
        files.configuration,
    ),
    Test(
        "settings",
        "all configured security settings take effect",
        "change the setting or file that is named, then reload or restart the agent",
        files.settings,
        notes=files.settings_notes,
    ),
    Test(
        "config-access",
        "the agent's user can read the configuration",
        "let the agent's group read the files: `chgrp GROUP FILE; chmod g+r FILE`",
        files.config_access,
        needs=("user", "config_files"),
    ),
    Test(
        "secret-files",
        "keys and tokens are not readable by other users",
        "run the `chmod` command that is shown",
        files.secrets,
        needs=("config_files", "data_files"),
    ),
    Test(
        "data-owner",
        "the agent's user owns all files in the data directory",
        "`chown -R USER DIRECTORY`, and start the agent only as that user",
        files.data_owner,
        needs=("user", "data_files"),
    ),
    Test(
        "data-format",
        "this version can read the data directory",
        "repair the file `format`, or install the newer version that wrote it",
        lambda facts: files.startup_error(facts.format_problem),
        needs=("format_problem",),
    ),
    Test(
        "data-files",
        "the essential files in the data directory pass the node's startup checks",
        "follow the advice in the finding, and start the node again",
        lambda facts: files.startup_error(facts.files_problem),
        ("secret-files", "data-owner", "data-format", "data-writable"),
        needs=("files_problem",),
    ),
    Test(
        "data-writable",
        "the data directory is writable",
        "see `dmesg` and `mount`: a file system becomes read-only after disk errors",
        files.is_writable,
        needs=("disk",),
    ),
    Test(
        "disk-space",
        "the data directory has enough free space",
        "free space on that file system, or enlarge it",
        files.disk_space,
        needs=("disk",),
    ),
    Test(
        "disk-files",
        "the data directory has enough free inodes",
        "delete unneeded small files on that file system; see `df -i`",
        files.disk_files,
        needs=("disk",),
    ),
    Test(
        "disk-sync",
        "the data directory's disk syncs quickly",
        "stop other heavy writers on that disk, or move the data directory to a faster one",
        files.disk_sync,
        ("disk-space", "disk-files"),
        needs=("disk",),
    ),
    Test(
        "address",
        "the configured addresses belong to this host",
        "set `bind_addr`, `client_addr` or `addresses` to an address that `ip address` shows",
        processes.address,
        needs=("foreign_addresses",),
    ),
    Test(
        "port-taken",
        "no other program uses the agent's ports",
        "stop that program, or choose another port",
        processes.port_taken,
    ),
    Test(
        "agent",
        "the agent is running",
        "`systemctl start rostra`; `journalctl -u rostra` shows why it stopped",
        processes.agent,
        _STOPPERS,
    ),
    Test(
        "server",
        "the server process is running",
        "`systemctl start rostra-server`; `journalctl -u rostra-server` shows why it stopped",
        processes.server,
        _STOPPERS,
    ),
    Test(
        "port-closed",
        "the agent listens on all configured ports",
        "restart the agent to apply its configuration: `systemctl restart rostra`",
        processes.port_closed,
        ("port-taken", "address"),
    ),
    Test(
        "open-files",
        "the open file limits are high enough",
        "set `LimitNOFILE=65536` in the systemd unit, and restart it",
        processes.open_files,
    ),
    Test(
        "agent-answers",
        "the agent's HTTP API responds",
        "see `journalctl -u rostra`, and restart the agent: `systemctl restart rostra`",
        processes.agent_answers,
        ("port-taken", "port-closed"),
    ),
    Test(
        "agent-version",
        "the agent runs the installed version",
        "restart the agent: `systemctl restart rostra`",
        processes.agent_version,
    ),
    Test(
        "upgrade",
        "the installed version changes no default of this host",
        "follow the notes before you restart the agent",
        lambda facts: [],
        notes=lambda facts: facts.upcoming_changes,
    ),
    Test(
        "libraries",
        "no update of a library awaits a restart",
        "restart the units that the notes name",
        upkeep.libraries,
        notes=upkeep.library_notes,
        needs=("replaced_libraries",),
    ),
    Test(
        "http-fast-path",
        "the agent reports whether settings turn its HTTP fast path off",
        "remove the settings that the notes name, if you need speed more than their limits",
        processes.fast_path,
        notes=processes.fast_path_settings,
    ),
    Test(
        "consul-api",
        "the agent serves the Consul API version set in `consul_api`",
        "before you change `consul_api`, check the clients that the notes name",
        processes.consul_api,
        notes=processes.consul_api_clients,
    ),
    Test(
        "proxies",
        "the sidecar proxies of this host are listening",
        "see the agent's log; start an unsupervised proxy with `rostra connect proxy -sidecar-for SERVICE`",
        processes.proxies,
    ),
    Test(
        "proxy-tokens",
        "the servers accept the token of each proxy",
        "give the proxy a token that has `service:write` on its service",
        processes.proxy_tokens,
    ),
    Test(
        "envoy",
        "each proxy responds, and Envoy runs for those that need it and accepts their configuration",
        "correct the error, then run `rostra mesh check SERVICE`",
        processes.envoy,
        notes=processes.envoy_notes,
    ),
    Test(
        "refused-traffic",
        "no proxy of the datacenter refuses traffic, no instance is withdrawn, and no server has failed",
        "run `rostra doctor` on that node",
        processes.refused_traffic,
        notes=processes.proxy_warnings,
    ),
    Test(
        "redirect",
        "the confirmed rules of each transparent proxy are in force",
        upkeep.RESTORE,
        upkeep.redirect,
        notes=upkeep.redirect_notes,
        needs=("redirects",),
    ),
    Test(
        "firewall",
        "the rules that restrict the cluster's ports to its nodes are in force",
        "run `systemctl reload-or-restart rostra-firewall`",
        upkeep.firewall,
        needs=("has_firewall_rules",),
    ),
    Test(
        "config-entries",
        "the protective fields of the readable configuration entries can be applied",
        "correct the entry with `rostra config write`; until then, that field does not protect traffic",
        processes.config_entries,
        notes=lambda facts: facts.stored_without_effect,
    ),
    Test(
        "node-certificate",
        "the node certificate is renewed on time",
        "see the agent's log for the cause; 30 days after expiry a client needs a new join token",
        credentials.node_certificate,
        needs=("node",),
    ),
    Test(
        "https-certificate",
        "the HTTPS certificate is usable and renewed on time",
        "renew `cert_file`, then `systemctl reload rostra`",
        credentials.https_certificate,
        needs=("https", "served_certificates"),
    ),
    Test(
        "join-token",
        "the servers accept the join token",
        "create one with `rostra join-token create`, and put it in the configuration",
        credentials.join_token,
        needs=("servers",),
    ),
    Test(
        "server-ports",
        "all servers are reachable",
        "start that server, or open its port (8300/tcp) between the two hosts. If it runs, check whether its process"
        " hangs. Restart no other server meanwhile",
        cluster.server_ports,
        needs=("servers",),
    ),
    Test(
        "join-addresses",
        "all addresses in `retry_join` respond",
        "correct `retry_join`, or open that port (8301/tcp)",
        cluster.joins,
        ("trust",),
        needs=("servers",),
    ),
    Test(
        "trust",
        "this node and the servers trust each other",
        "set `encrypt` to the cluster's key, or join with a join token",
        cluster.trust,
        ("secret-files", "data-files"),
        needs=("servers",),
    ),
    Test(
        "admission",
        "the servers admit this node",
        "follow the message; if two nodes have the same name, change one `node_name`;"
        " to undo a revocation, run `rostra operator node restore`",
        cluster.admission,
        needs=("servers",),
    ),
    Test(
        "leader",
        "the cluster has a leader",
        cluster.RESTORE_QUORUM,
        cluster.leader,
        ("server-ports", "trust", "admission", "server"),
    ),
    Test(
        "server-health",
        "all servers are healthy and current",
        "see `rostra operator autopilot state`",
        cluster.server_health,
        ("server",),
        notes=cluster.server_health_notes,
    ),
    Test(
        "offline-start",
        "no server outage has outlasted this host's stored state or leaf certificates",
        "bring the servers back; docs/operate/outage.md says how to outlast a longer outage",
        cluster.offline_start,
        ("trust", "admission", "data-format", "data-files"),
        notes=cluster.offline_notes,
    ),
    Test(
        "clock",
        "this host's clock agrees with the servers",
        "enable NTP: `timedatectl set-ntp true`",
        cluster.clock,
        needs=("servers",),
    ),
    Test(
        "server-versions",
        "the servers run the newest version in use",
        "upgrade that server",
        cluster.server_versions,
        ("agent-version",),
        needs=("servers",),
    ),
    Test(
        "capacity",
        "no server is near a limit",
        "follow the message: add replicas, memory or open files",
        cluster.capacity,
        needs=("servers",),
    ),
    Test(
        "agent-token",
        "the servers know the agent's token",
        "set a valid token: `rostra acl set-agent-token agent TOKEN`",
        credentials.agent_token,
    ),
    Test(
        "agent-rights",
        "the tokens may register this node and its services",
        "give the agent a token with the node's identity, and each service a token with its service identity",
        credentials.agent_permissions,
    ),
    Test(
        "links",
        "the links to other datacenters and to peers are active, and their trust bundles are accepted",
        "`rostra link status NAME` shows the reason",
        sites.of_site(links.link_problems),
        notes=sites.site_notes(links.link_notes),
    ),
    Test(
        "imports",
        "the services that are imported from each linked site are current, and fit its quota",
        "remove unused upstreams to that site; `rostra link status NAME` shows the quota",
        sites.of_site(links.import_problems),
    ),
    Test(
        "mesh-gateways",
        "this site's mesh gateways are healthy, and so is one of each linked site that has any",
        "find them in the Links view of the web UI, and run `rostra mesh check GATEWAY` on their hosts",
        sites.of_site(links.gateway_problems),
    ),
    Test(
        "primary",
        "`primary_datacenter` names the cluster's primary, and that datacenter is linked",
        "correct `primary_datacenter`, or link with the primary",
        sites.of_site(links.primary_problems),
    ),
    Test(
        "link-levels",
        "this site supports the primary's feature level",
        "upgrade the servers of this site, and remove their `max_feature_level`; replication stops at the first change"
        " that they do not know",
        sites.of_site(links.level_problems),
        notes=sites.site_notes(links.level_notes),
    ),
    Test(
        "replication",
        "this site, or at a primary each secondary, replicates and is at most 60 s behind",
        "follow the message; until then, take permissions away with `rostra link block`",
        sites.of_site(links.replication_problems),
    ),
    Test(
        "local-overrides",
        "no token is blocked and no connection is denied at this site only",
        "list them with `rostra link overrides`, make the changes at the primary, then run `rostra link unblock`",
        sites.of_site(links.override_problems),
    ),
    Test(
        "migration",
        "the live migration from Consul has no problems, and is at most 60 s behind",
        "follow the message; `rostra migrate status` has the details",
        sites.migration,
        notes=lambda facts: [facts.api.migration] if facts.api and facts.api.migration else [],
    ),
    Test(
        "dns",
        "the agent responds to DNS queries",
        "restart the agent, and check that no firewall drops DNS on this host",
        dns.dns,
        ("port-taken", "port-closed", "agent-answers"),
        needs=("dns",),
    ),
    Test(
        "resolver",
        "applications on this host can resolve the cluster's names",
        "`rostra dns setup -apply` makes this host's resolver forward to the agent",
        dns.resolver,
        ("dns", "port-closed", *_NO_ANSWER),
        needs=("resolver",),
    ),
    Test(
        "recursors",
        "the agent's `recursors` respond",
        "correct `recursors`, or open 53/udp to them",
        dns.recursors,
        needs=("recursors",),
    ),
    Test(
        "parts",
        "no part of the agent or of a server, such as the mesh CA, reports a failure",
        "follow the message; the process log of that node has the details",
        processes.parts,
        notes=processes.part_warnings,
    ),
    *map(_of_checklist, checklist.ITEMS),
)
