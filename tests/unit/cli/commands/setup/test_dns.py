"""`rostra dns setup`: what each resolver is told, and that a host where it does not work stays as it was."""

import json
import re
import socket
from pathlib import Path
from typing import Any

import pytest

from rostra.cli.commands.setup import trust_anchors
from rostra.cli.commands.setup.dns import RESOLVED, RESOLVED_LINK, RESOLVERS, Host, Target, apply, choose
from rostra.cli.errors import Failed

TARGET = Target("127.0.0.1", 8600, ["consul"])
GIVEN = ("-dns-addr=127.0.0.1:8600", "-domain=consul")


class Booted(Host):
    """Real files. Its resolver finds our names once it was restarted with a file, if applications ask it at all."""

    def __init__(self, root: Path, *running: str) -> None:
        super().__init__(str(root))
        self.running = running
        self.is_asked = True
        self.refuses = ""
        self.servers = ""
        self.resolved_conf = ""
        self.restarted_with: list[str | None] = []

    def run(self, *argv: str) -> str:
        if argv[0] == self.refuses or (argv[1] == "is-active" and argv[2] not in self.running):
            raise Failed(f"{argv[0]}: no")
        if argv[1] == "cat-config":
            return self.resolved_conf
        if argv[1] == "restart":
            self.restarted_with.append(self.read(RESOLVERS[argv[2]].file) or self.read(RESOLVED_LINK.file))
        return f"Global: {self.servers}\nLink 2 (eth0): 192.0.2.53\n"

    def misses(self, domain: str) -> str:
        return "" if self.is_asked and any(self.restarted_with[-1:]) else "name or service not known"


@pytest.mark.parametrize(
    ("resolver", "lines"),
    [
        (RESOLVED, ["DNS=127.0.0.1:53", "Domains=~consul", "Domains=~inner.example"]),
        ("dnsmasq", ["server=/consul/127.0.0.1#53", "rebind-domain-ok=/inner.example/"]),
        ("unbound", ["do-not-query-localhost: no", 'name: "inner.example"', "forward-addr: 127.0.0.1@53"]),
    ],
)
def test_setup_prints_the_file_and_writes_it_only_with_apply(
    resolver: str, lines: list[str], rostra_cli: Any, agent: Any, tmp_path: Path
) -> None:
    told = {"DNSAddrs": ["tcp://0.0.0.0:53"], "DNSDomain": "consul.", "DNSAltDomain": "inner.example."}
    agent.on("GET", "/v1/agent/self", {"DebugConfig": told})
    words = ("dns", "setup", f"-root={tmp_path}", f"-resolver={resolver}")
    shown = rostra_cli(*words)
    assert set(lines) <= set(map(str.strip, shown.out.splitlines()))
    assert not list(tmp_path.iterdir())
    assert [json.loads(rostra_cli(*words, "-apply", "-format=json").out)["Changed"] for _ in range(2)] == [True, False]
    file = tmp_path / RESOLVERS[resolver].file[1:]
    assert file.read_text() == shown.out
    assert file.stat().st_mode & 0o777 == 0o644


@pytest.mark.parametrize(
    ("flag", "said"),
    [
        ("-dns-addr=localhost:53", "is not an IP address with a port"),
        ("-dns-addr=127.0.0.1:70000", "is not an IP address with a port"),
        ("-domain=a\nserver=x", "is not a DNS domain"),
        ("-resolver=bind", "must be dnsmasq, unbound or systemd-resolved"),
        ("-root=/nowhere", "-root needs -resolver"),
    ],
)
def test_invalid_setup_gives_one_line_error(flag: str, said: str, rostra_cli: Any) -> None:
    done = rostra_cli("dns", "setup", *GIVEN, flag)
    assert done.status == 1
    assert done.err.count("\n") == 1
    assert said in done.err


def test_nothing_is_written_where_no_agent_answers(rostra_cli: Any, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr("rostra.cli.commands.setup.dns.Host", lambda _root: Booted(tmp_path, "dnsmasq"))
    monkeypatch.setattr("rostra.cli.doctor.host.DNS_S", 0.01)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        done = rostra_cli("dns", "setup", "-apply", "-domain=consul", f"-dns-addr=127.0.0.1:{silent.getsockname()[1]}")
    assert "no agent answers for consul at 127.0.0.1:" in done.err
    assert not list(tmp_path.iterdir())


def test_active_resolver_is_detected(tmp_path: Path) -> None:
    with pytest.raises(Failed, match="none of dnsmasq, unbound, systemd-resolved is running"):
        choose(Booted(tmp_path))
    host = Booted(tmp_path, RESOLVED, "unbound")
    host.write("/etc/resolv.conf", "# nameserver 127.0.0.53\nnameserver 127.0.0.1\n")
    assert choose(host) == "unbound"
    host.write("/etc/resolv.conf", "nameserver 127.0.0.53\n")
    assert choose(host) == RESOLVED


@pytest.mark.parametrize("resolver", RESOLVERS)
def test_resolver_is_restarted_only_if_needed(resolver: str, tmp_path: Path) -> None:
    host = Booted(tmp_path, resolver)
    assert [apply(host, resolver, TARGET) for _ in range(2)] == [True, False]
    assert host.restarted_with == [TARGET.text_for(resolver)]
    host.restarted_with.clear()  # as where a run broke off behind the writing
    assert apply(host, resolver, TARGET)


def test_resolved_that_applications_cannot_reach_is_refused_before_any_change(tmp_path):
    host = Booted(tmp_path, RESOLVED)
    host.resolved_conf = "[Resolve]\n#DNSStubListener=yes\n\n[Resolve]\nDNSStubListener=no\n"
    host.write("/etc/nsswitch.conf", "hosts: files dns myhostname # not resolve\n")
    with pytest.raises(Failed, match="DNSStubListener=yes"):
        apply(host, RESOLVED, TARGET)
    assert host.restarted_with == []
    assert host.read(RESOLVERS[RESOLVED].file) is None


@pytest.mark.parametrize(
    ("later_setting", "sources"),
    [
        ("DNSStubListener = yes", "dns"),
        ("DNSStubListenerExtra=127.0.0.1", "dns"),
        ("", "resolve [!UNAVAIL=return] dns"),
    ],
)
def test_resolved_that_applications_reach_in_any_way_is_configured(later_setting, sources, tmp_path):
    host = Booted(tmp_path, RESOLVED)
    host.resolved_conf = f"[Resolve]\nDNSStubListener=no\n{later_setting}\n"
    host.write("/etc/nsswitch.conf", f"hosts: files {sources}\n")
    assert apply(host, RESOLVED, TARGET)


def test_ineffective_or_invalid_file_is_rolled_back(tmp_path: Path) -> None:
    host = Booted(tmp_path, "dnsmasq")
    file = RESOLVERS["dnsmasq"].file
    host.is_asked = False
    with pytest.raises(Failed, match=r"cannot resolve names under consul .* /etc/resolv.conf points at it"):
        apply(host, "dnsmasq", TARGET, within_s=0)
    assert host.read(file) is None
    assert host.restarted_with[1:] == [None]
    host.write(file, "former")
    host.refuses = "dnsmasq"
    with pytest.raises(Failed, match="dnsmasq: no"):
        apply(host, "dnsmasq", TARGET)
    assert host.read(file) == "former"
    assert len(host.restarted_with) == 2


def test_failed_rollback_reports_both_errors(tmp_path: Path) -> None:
    class Broken(Booted):
        def run(self, *argv: str) -> str:
            if argv[1] == "restart" and self.restarted_with:
                raise Failed("start limit hit")
            return super().run(*argv)

    host = Broken(tmp_path, "dnsmasq")
    host.is_asked = False
    with pytest.raises(Failed, match=r"cannot resolve names .* dnsmasq may be down now \(start limit hit\)"):
        apply(host, "dnsmasq", TARGET, within_s=0)
    assert host.read(RESOLVERS["dnsmasq"].file) is None


def test_symlink_cannot_escape_the_root(rostra_cli: Any, tmp_path: Path) -> None:
    image = tmp_path / "image"
    outside = tmp_path / "outside"
    image.mkdir()
    outside.mkdir()
    (image / "etc").symlink_to(outside)
    done = rostra_cli("dns", "setup", *GIVEN, "-apply", "-resolver=dnsmasq", f"-root={image}")
    assert "a symbolic link points outside" in done.err
    assert not list(outside.iterdir())


def test_resolved_gets_a_link_once_it_has_other_global_servers(tmp_path: Path) -> None:
    host = Booted(tmp_path, RESOLVED)
    file = RESOLVERS[RESOLVED].file
    host.servers = "127.0.0.1:18600"  # our own, of before
    host.write(file, TARGET._replace(port=18600).text_for(RESOLVED))
    assert apply(host, RESOLVED, TARGET)

    host.servers = "127.0.0.1:8600 192.0.2.9"
    host.is_asked = False
    with pytest.raises(Failed, match="was undone"):
        apply(host, RESOLVED, TARGET, within_s=0)
    assert host.read(RESOLVED_LINK.file) is None
    assert host.read(file) == TARGET.text_for(RESOLVED)

    host.is_asked = True
    assert apply(host, RESOLVED, TARGET)
    assert "resolvectl domain rostra-dns ~consul" in str(host.read(RESOLVED_LINK.file))
    assert host.read(file) is None
    assert not apply(host, RESOLVED, TARGET)


@pytest.mark.parametrize(
    ("own", "exempt", "validated"),
    [
        ({}, {"lan", "corp", "10.in-addr.arpa"}, set()),
        ({"usr/lib/dnssec-trust-anchors.d/a.negative": "; only a comment\n"}, {"lan"}, set()),
        ({"etc/dnssec-trust-anchors.d/a.positive": "corp. IN DS 1 8 2 00\n"}, {"lan"}, {"corp"}),
        ({"run/dnssec-trust-anchors.d/a.negative": "office\n"}, set(), {"lan", "corp"}),
    ],
)
def test_dnssec_is_turned_off_only_for_the_agents_domains(tmp_path, own, exempt, validated):
    host = Booted(tmp_path, RESOLVED)
    host.write_all({f"/{file}": text for file, text in own.items()})
    target = TARGET._replace(domains=["consul", "inner.example"])

    assert [apply(host, RESOLVED, target) for _ in range(2)] == [True, False]

    anchors = set(host.read(trust_anchors.FILE).splitlines())
    assert anchors >= {*target.domains, *exempt}
    assert not anchors & validated


def test_the_role_removes_the_files_that_the_command_writes() -> None:
    text = (Path(__file__).parents[5] / "deploy/ansible/roles/rostra_dns/vars/main.yml").read_text()
    assert dict(re.findall(r"  (\S+): \[([\w/.]+)", text)) == {name: one.file for name, one in RESOLVERS.items()}


@pytest.mark.parametrize(
    ("configuration", "directory"),
    [
        ("server:\n\tinclude: /etc/unbound/local.d/*.conf\ninclude: /etc/unbound/conf.d/*.conf\n", "conf.d"),
        ('include-toplevel: "/etc/unbound/unbound.conf.d/*.conf"\n', "unbound.conf.d"),
        ("# include: /etc/unbound/conf.d/*.conf\n", "unbound.conf.d"),
    ],
)
def test_file_of_unbound_goes_into_the_included_directory(
    configuration: str, directory: str, rostra_cli: Any, tmp_path: Path
) -> None:
    Host(str(tmp_path)).write("/etc/unbound/unbound.conf", configuration)
    rostra_cli("dns", "setup", *GIVEN, f"-root={tmp_path}", "-resolver=unbound", "-apply")
    assert [file.parent.name for file in tmp_path.rglob("rostra.conf")] == [directory]
