"""The recipes of docs/guides/dns.md, with the real programs. Each must follow a change of a service's instances."""

import re
import sys
from contextlib import contextmanager
from functools import partial

import pytest

from rostra.cli.commands.setup.dns import Target
from tests.programs.applications.servers import NOT_ROOT
from tests.programs.applications.servers import PREFIX as SERVERS
from tests.programs.isolation import HOST
from tests.programs.site import WAIT_S, Client, grant, needs
from tests.support import dns_client
from tests.support.processes import REPO, eventually, free_port

HAPROXY = "/usr/sbin/haproxy"
NGINX = SERVERS / "sbin/nginx"
PGBOUNCER = "/usr/sbin/pgbouncer"
POSTGRESQL = "/usr/lib/postgresql/15/bin"
RESOLVERS = ("dnsmasq", "unbound", "named")
#: PgBouncer's resolver library can only use port 53.
RESOLVER_HOST = "127.0.53.1"
SWITCHOVER_S = 5
pytestmark = [pytest.mark.programs, pytest.mark.long]

UNBOUND = f"""
server:
    interface: {RESOLVER_HOST}
    username: ""
    chroot: ""
    pidfile: ""
    directory: ""
    use-syslog: no
"""
BIND = """
options {{ listen-on {{ {resolver}; }}; listen-on-v6 {{ none; }}; pid-file none; dnssec-validation no; }};
controls {{ }};
zone "consul" {{ type forward; forward only; forwarders {{ {host} port {port}; }}; }};
"""
HAPROXY_FRONT = """
defaults
  mode http
  timeout connect 30s
  timeout client 30s
  timeout server 30s
frontend front
  bind {address}
  http-response set-header x-instance %si
  default_backend web
"""
NGINX_FRONT = """
daemon off;
user root;
master_process off;
pid nginx.pid;
events {{}}
http {{
  access_log off;
  {upstream}
  server {{
    listen {address};
    add_header x-instance $upstream_addr;
    location / {{ proxy_pass http://web; }}
  }}
}}
"""


def recipe(site, language):
    guide = (REPO / "docs/guides/dns.md").read_text()
    text = re.search(rf"(?s)```{language}\n(.*?)```", guide)[1]
    return text.replace("127.0.0.1:8600", f"{HOST}:{site.agent.ports.dns}")


@contextmanager
def running(site, *argv):
    program = site.start(argv)
    try:
        yield program
    finally:
        program.kill_tree()


def register(site, service, name, **fields):
    instance = {"Service": service, "ID": name, **fields}
    site.api.put("catalog/register", {"Node": service, "Address": HOST, "Service": instance})


@pytest.fixture(scope="module", autouse=True)
def dns_token(site):
    token = site.token({"node_prefix": grant("read"), "service_prefix": grant("read")})
    site.api.put("agent/token/dns", {"Token": token})


@pytest.fixture(params=[pytest.param(name, marks=needs(f"/usr/sbin/{name}")) for name in RESOLVERS])
def resolver(site, request):
    """Run a resolver on RESOLVER_HOST that forwards the domain to the agent."""
    name = request.param
    target = Target(HOST, site.agent.ports.dns, ["consul"])
    if name == "dnsmasq":
        config = f"listen-address={RESOLVER_HOST}\nbind-interfaces\nno-resolv\n{target.text_for(name)}"
        flags = ["--no-daemon", "-C"]
    elif name == "unbound":
        config = UNBOUND + target.text_for(name)
        flags = ["-d", "-c"]
    else:
        site.run("ip", "address", "replace", f"{RESOLVER_HOST}/32", "dev", "lo")
        config = BIND.format(resolver=RESOLVER_HOST, host=target.host, port=target.port)
        flags = ["-g", "-n", "1", "-c"]
    with running(site, f"/usr/sbin/{name}", *flags, site.write(f"{name}.conf", config)):
        eventually(f"{name} resolves", lambda: dns_client.records(RESOLVER_HOST, 53, "s1.node.consul"), WAIT_S)
        yield


@pytest.fixture(scope="module")
def postgresql(site):
    """One server stands behind every loopback address, so the previous primary keeps accepting connections."""
    site.run(*NOT_ROOT.split(), f"{POSTGRESQL}/initdb", "--no-sync", "--no-locale", "-U", "postgres", "data")
    site.write("data/pg_hba.conf", "host all all all trust\n")
    site.start([*NOT_ROOT.split(), f"{POSTGRESQL}/postgres", "-D", "data", "-k", ".", "-h", "0.0.0.0"])
    eventually("PostgreSQL is ready", lambda: site.run(f"{POSTGRESQL}/pg_isready", "-h", HOST), WAIT_S)


@pytest.fixture(scope="module")
def web_port(site):
    """The port of one web server that stands behind every loopback address of both families."""
    port = free_port(HOST)
    site.run("ip", "-6", "route", "add", "local", "fd00::/64", "dev", "lo")
    site.start([sys.executable, "-m", "http.server", "--bind=::", str(port)])
    eventually("the web server responds", lambda: Client(port).request("GET", "/"), WAIT_S)
    return port


def test_resolver_passes_on_every_kind_of_answer_after_soa_queries(site, resolver):
    register(site, "api", "api", Address="10.0.0.1", Port=80, Tags=["blue"])
    eventually("DNS has the service", lambda: site.agent.dig("api.service.consul"), WAIT_S)
    for name in ("consul", "service.consul", "api.service.consul", "none.service.consul"):
        assert len(dns_client.records(RESOLVER_HOST, 53, name, "SOA")) == 1, name
    assert dns_client.records(RESOLVER_HOST, 53, "blue.api.service.consul") == ["10.0.0.1"]
    srv = dns_client.records(RESOLVER_HOST, 53, "_api._blue.service.consul", "SRV")
    assert srv == ["1 1 80 0a000001.addr.dc1.consul."]
    assert "NXDOMAIN" in str(dns_client.query(RESOLVER_HOST, 53, "none.service.consul"))


@needs(PGBOUNCER, POSTGRESQL)
def test_pgbouncer_follows_a_switchover(site, resolver, postgresql):
    port = free_port(HOST)
    settings = {
        "listen_addr": HOST,
        "listen_port": port,
        "unix_socket_dir": "",
        "auth_type": "trust",
        "auth_file": site.write("users.txt", '"postgres" ""\n'),
        "resolv_conf": site.write("resolv.conf", f"nameserver {RESOLVER_HOST}\n"),
    }
    config = recipe(site, "ini") + "".join(f"{key} = {value}\n" for key, value in settings.items())

    def primary():
        url = f"postgresql://postgres@{HOST}:{port}/postgres"
        return site.run(f"{POSTGRESQL}/psql", "-XAtc", "select inet_server_addr()", url).out.strip()

    register(site, "pg", "primary", Address="127.2.0.1", Tags=["primary"])
    with running(site, *NOT_ROOT.split(), PGBOUNCER, site.write("pgbouncer.ini", config)):
        eventually("PgBouncer uses the primary", lambda: primary() == "127.2.0.1", WAIT_S, 0.2)
        register(site, "pg", "primary", Address="127.2.0.2", Tags=["primary"])
        eventually("PgBouncer uses the new primary", lambda: primary() == "127.2.0.2", SWITCHOVER_S, 0.2)


def check_deployment(site, front, web_port, family):
    """Replace all eight dual-stack instances. The proxy must use those of each version, at one `family` or at both."""

    def uses_only(expected):
        headers = {front.request("GET", "/").headers["x-instance"] for _ in range(32)}
        assert {header.removesuffix(f":{web_port}").strip("[]") for header in headers} == expected
        return True

    for version in (1, 2):
        expected = set()
        for number in range(1, 9):
            addresses = {"ipv4": f"127.3.{version}.{number}", "ipv6": f"fd00::{version}:{number}"}
            tagged = {f"lan_{name}": {"Address": ip, "Port": web_port} for name, ip in addresses.items()}
            address = addresses[family or "ipv4"]
            register(site, "web", f"web-{number}", Address=address, Port=web_port, TaggedAddresses=tagged)
            expected |= {address} if family else set(addresses.values())
        eventually(f"version {version} is used", partial(uses_only, expected), WAIT_S, 0.5)


@needs(HAPROXY)
@pytest.mark.parametrize("family", ["ipv4", "ipv6"])
def test_haproxy_follows_a_deployment(site, web_port, family):
    front = Client(free_port(HOST))
    config = HAPROXY_FRONT.format(address=f"{HOST}:{front.port}") + recipe(site, "text")
    with running(site, HAPROXY, "-db", "-f", site.write("haproxy.cfg", config)):
        check_deployment(site, front, web_port, family)


@needs(NGINX)
def test_nginx_follows_a_deployment(site, web_port):
    front = Client(free_port(HOST))
    config = site.directory / "rostra.json"
    config.write_text(config.read_text().replace("{", '{"dns_config": {"enable_truncate": true}, ', 1))
    assert site.rostra("reload").status == 0
    site.write("var/tmp/nginx/unused", "")
    site.write("nginx.conf", NGINX_FRONT.format(address=f"{HOST}:{front.port}", upstream=recipe(site, "nginx")))
    with running(site, NGINX, "-e", "stderr", "-p", ".", "-c", "nginx.conf"):
        check_deployment(site, front, web_port, None)
