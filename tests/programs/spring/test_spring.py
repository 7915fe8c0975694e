"""Spring Cloud Consul in both generations: registration, discovery, configuration and recovery."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from tests.programs.isolation import HOST
from tests.programs.site import WAIT_S, Site
from tests.programs.spring.application import GENERATIONS, Application, guide_settings, policy
from tests.support.processes import HealthPage, eventually

pytestmark = [pytest.mark.programs, pytest.mark.long]

GREETING = "kv/config/web/greeting"
#: The default of `limits.http_max_conns_per_client`.
CONNECTIONS_MAX = 200

Start = Callable[[str, dict[str, str]], Application]


@pytest.fixture(scope="module")
def token(site: Site) -> str:
    rules = policy() + 'key_prefix "files/" { policy = "read" }'
    site.api.put("acl/policy", {"Name": "web", "Rules": rules})
    return site.api.put("acl/token", {"Policies": [{"Name": "web"}]})["SecretID"]


@pytest.fixture
def start(programs: dict[str, list[str]], site: Site, token: str) -> Iterator[Start]:
    def start(generation: str, settings: dict[str, str]) -> Application:
        site.api.put(GREETING, b"hello")
        application = Application(programs[generation], site.agent.api, token)
        application.settings |= settings
        site.start(application.command, application.environment)
        application.wait_until_up()
        eventually("its check passes", lambda: site.passing("web"), WAIT_S)
        return application

    yield start
    site.kill_programs()
    for instance in site.api.get("agent/services"):
        site.api.put(f"agent/service/deregister/{instance}")


def reload(site: Site, **settings: object) -> None:
    config = json.loads((site.directory / "rostra.json").read_text())
    site.write("rostra.json", config | settings)
    site.api.put("agent/reload")


@pytest.mark.parametrize("generation", GENERATIONS)
def test_registers_calls_its_peer_and_applies_each_change(site: Site, start: Start, generation: str) -> None:
    web = start(generation, {})
    assert web.get("/greeting") == "hello"

    with closing(HealthPage(HOST)) as peer:
        site.api.put("agent/service/register", {"Name": "api", "ID": "critical", "Port": 1, "Check": {"TTL": "1h"}})
        site.api.put("agent/service/register", {"Name": "api", "Port": peer.port})
        eventually("both instances are listed", lambda: len(site.api.get("health/service/api")) == 2)
        assert [web.get("/call/api") for _ in range(4)] == ["ok\n"] * 4

    # Spring watches three missing folders in turn. If they did not wake, a change would take 165 s.
    for version in ("1.8", "1.22"):
        reload(site, consul_api=version)
        for number in range(3):
            value = f"{version}-{number}"
            site.api.put(GREETING, value.encode())
            eventually(f"change {value} applies", lambda value=value: web.get("/greeting") == value, 20, every_s=0.1)


@pytest.mark.parametrize("generation", GENERATIONS)
def test_format_files_applies_each_change(site: Site, start: Start, generation: str) -> None:
    """Spring watches its missing files in turn, with `?recurse`. Each must wake, or a change takes minutes."""
    site.api.put("kv/files/web.yml", b"greeting: hello")
    settings = {"spring.cloud.consul.config.format": "files", "spring.cloud.consul.config.prefixes": "files"}
    web = start(generation, settings | {"spring.config.import": "optional:consul:"})
    assert web.get("/greeting") == "hello"

    for number in range(3):
        value = f"change-{number}"
        site.api.put("kv/files/web.yml", f"greeting: {value}".encode())
        eventually(f"{value} applies", lambda value=value: web.get("/greeting") == value, 20, every_s=0.1)


def test_heartbeat_restores_a_lost_registration(site: Site, start: Start) -> None:
    """Boot 4 ignores a heartbeat's status, so it recovers with neither Rostra nor Consul."""
    start("boot3", guide_settings("Heartbeats") | {"spring.cloud.consul.discovery.heartbeat.ttl": "6s"})
    for version in ("1.8", "1.22"):
        reload(site, consul_api=version)
        (lost,) = eventually("its check passes", lambda: site.passing("web"))
        site.api.put(f"agent/service/deregister/{lost['ID']}")
        eventually(f"it registers again with {version}", lambda: site.api.get("agent/services"))


def test_leaked_connections_lock_nobody_out(site: Site, start: Start) -> None:
    """With a client certificate, Boot 3 never reuses or closes a connection."""
    store = site.directory / "client.p12"
    password = "password"
    site.run(*f"openssl pkcs12 -export -in cert.pem -inkey key.pem -out {store} -passout pass:{password}".split())
    site.run(*f"keytool -importcert -noprompt -file ca.pem -keystore {store} -storepass {password}".split())
    settings = {
        "scheme": "https",
        "port": str(site.https_port),
        "tls.key-store-instance-type": "PKCS12",
        "tls.key-store-path": str(store),
        "tls.key-store-password": password,
        "tls.certificate-path": str(store),
        "tls.certificate-password": password,
    }
    files = {"ca_file": site.ca_file, "cert_file": site.cert_file, "key_file": site.key_file}
    reload(site, tls={"defaults": files, "https": {"verify_incoming": True}})
    web = start("boot3", {f"spring.cloud.consul.{name}": value for name, value in settings.items()})
    for _ in range(CONNECTIONS_MAX // 2):  # each report takes at least three requests
        web.health()
    connections = site.run("ss", "-Htn", f"dport = {site.https_port}").out.splitlines()
    assert len(connections) >= CONNECTIONS_MAX - 10, "the application no longer leaks connections"
    assert site.passing("web")
