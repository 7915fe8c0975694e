"""Applications read services and keys while no server responds, also after their agent was killed."""

import signal
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from rostra.agent.offline import state_file
from tests.support.processes import ProcessCluster, eventually, send

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

ROOT = str(uuid.uuid4())
TOKENS = f'tokens {{ initial_management = "{ROOT}", agent = "{ROOT}", dns = "{ROOT}" }}'
ACL = f'-hcl=acl {{ enabled = true, default_policy = "deny", {TOKENS} }}'
STORES = '-hcl=offline_start { http = true, key_prefixes = ["config/"] }'
RULES = """
service "web" { policy = "write" }
service "db" { policy = "read" }
node_prefix "" { policy = "read" }
key_prefix "config/web/" { policy = "read" }
"""
READS = (
    "health/service/db?passing",
    "health/service/DB?stale&tag=v1",
    "health/service/db?cached&filter=Service.Port==1",
    "health/service/db?node-meta=a:b&near=_agent",
    "health/service/web",
    "health/checks/web",
    "catalog/service/db",
    "catalog/services",
    "kv/config/web/?recurse",
    "kv/config/web/greeting?raw",
    "kv/config/web/missing",
    "kv/config/?keys&separator=/",
    "kv/config/other/?recurse",
    "kv/config/other/secret",
    "status/peers",
)


class Site:
    def __init__(self, processes, servers, *flags):
        self.cluster = ProcessCluster(processes, servers, ["c1"], ACL, *flags)
        self.cluster.start()
        self._directory = processes.directory / "c1" / "offline"
        eventually("all nodes pass", lambda: len(self.get("health/state/passing").json()) == len(servers) + 1, 60)
        self.put("acl/policy", {"Name": "web", "Rules": RULES})
        self.token = self.new_token()["SecretID"]
        for name in ("db", "web", "unused"):
            service = {"Service": name, "Tags": ["v1"]}
            self.put("catalog/register", {"Node": "far", "Address": "192.0.2.1", "Service": service})
        for key in ("config/web/greeting", "config/other/secret", "elsewhere"):
            self.put(f"kv/{key}", b"hello")
        self.put("agent/service/register", {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}})
        eventually("web is registered", lambda: len(self.get("health/state/passing").json()) == len(servers) + 2)

    @property
    def client(self):
        return self.cluster.agents["c1"]

    def get(self, path, token=ROOT, method="GET", body=None):
        target = f"/v1/{path}{'&' if '?' in path else '?'}token={token}"
        return self.client.api.request(method, target, body, timeout_s=100)

    def put(self, path, body=None, token=ROOT):
        answer = self.get(path, token, "PUT", body)
        assert answer.status == 200, answer.text
        return answer

    def new_token(self):
        return self.put("acl/token", {"Policies": [{"Name": "web"}]}).json()

    def wait_for_disk(self, name, *texts):
        def has_all():
            records = state_file._parse((self._directory / name).read_bytes()).records
            return all(text in str([record.rows for record in records.values()]) for text in texts)

        eventually(f"{name} has {texts}", has_all, 60)

    def cut_power(self):
        self.client.process.kill_tree()
        self.cluster.agents["s1"].process.kill_tree()
        self.cluster.start("c1")
        eventually("the client is offline", lambda: self.get("agent/offline").json()["Offline"], 60)


@pytest.mark.parametrize("version", ["1.8", pytest.param("1.22", marks=pytest.mark.long)])
def test_a_restarted_agent_answers_each_token_as_the_servers_did(processes, version):
    site = Site(processes, ["s1"], STORES, f'-hcl=consul_api = "{version}"')
    writer = site.new_token()
    revoked = site.new_token()

    def read_all(*tokens):
        answers = [site.get(path, token) for token in tokens for path in READS if (token, path[-1]) != (ROOT, "/")]
        return [(one.status, one.text.partition(":")[0] if one.status == 403 else one.text) for one in answers]

    session = site.put("session/create").json()["ID"]
    site.put(f"kv/config/lock?acquire={session}")
    live = read_all(site.token, "", ROOT)
    for token in (writer, revoked):
        assert site.get("kv/elsewhere", token["SecretID"], "PUT").status == 403
    site.wait_for_disk("permissions", writer["AccessorID"], revoked["AccessorID"])
    site.wait_for_disk("keys", session)
    site.wait_for_disk("catalog", "('far', 'db')", "service:web", "unused")
    site.get(f"acl/token/{revoked['AccessorID']}", method="DELETE")
    assert site.get(READS[0], revoked["SecretID"]).status == 403
    site.cut_power()

    assert read_all(site.token, "", ROOT) == live
    assert read_all(writer["SecretID"]) == live[: len(READS)]
    assert site.get("status/leader", "").json() == ""
    assert sorted(site.client.dig("web.service.consul")) == sorted([site.client.host, "192.0.2.1"])
    missing = site.get("kv/config/web/missing").headers
    assert missing["X-Consul-KnownLeader"] == "false"
    assert int(missing["X-Consul-LastContact"]) > 0
    with ThreadPoolExecutor(12) as pool:
        refused = {
            ("kv/config/lock", ROOT): "lock or semaphore",
            ("kv/config/?keys", ROOT): "lock or semaphore",
            ("kv/config/web/greeting?consistent", ROOT): "No cluster leader",
            ("session/list?stale", ROOT): "No cluster leader",
            ("health/service/db?max_stale=1ms", ROOT): "max_stale",
            ("kv/elsewhere", ROOT): "key_prefixes",
            ("health/service/unused", ROOT): "has used or runs",
            (READS[0], "stranger"): "does not know the token",
            ("agent/services", "stranger"): "does not know the token",
        }
        of_revoked = pool.submit(site.get, READS[0], revoked["SecretID"])
        key = pool.submit(site.get, f"kv/config/web/missing?raw&wait=90s&index={missing['X-Consul-Index']}")
        index = site.get("health/service/web").headers["X-Consul-Index"]
        instances = pool.submit(site.get, f"health/service/web?passing&wait=90s&index={index}")
        for answer, text in zip(pool.map(lambda read: site.get(*read), refused), refused.values(), strict=True):
            assert (answer.status, text in answer.text) == (500, True), answer.text
        assert of_revoked.result().status != 200
        assert not instances.done()
        site.put("agent/check/fail/service:web", token=writer["SecretID"])
        assert [one["Node"]["Node"] for one in instances.result().json()] == ["far"]
        assert instances.result().headers["X-Consul-Index"] != index
        site.put("agent/service/register", {"Name": "new"})
        eventually("it finds the new service", lambda: site.get("health/service/new?passing").json())
        assert "new" in site.get("catalog/services").json()
        assert not key.done()
        site.cluster.start("s1")
        eventually("a write succeeds", lambda: site.put("kv/config/web/missing", b"back"), 60)
        assert site.get("kv/config/web/missing?raw").text == "back"
        assert key.result().text == "back"


@pytest.mark.long
def test_default_settings_answer_only_stale_and_cached_reads_of_services(processes):
    site = Site(processes, ["s1"])
    eventually("DNS has retried its token, which is new", lambda: site.client.dig("db.service.consul"))
    site.wait_for_disk("dns", "('far', 'db')")
    site.wait_for_disk("catalog", "('far', 'web')")
    site.cut_power()
    site.put("agent/check/fail/service:web")
    eventually("DNS has the other instance", lambda: site.client.dig("web.service.consul") == ["192.0.2.1"])
    for path in ("health/service/db?stale", "catalog/service/db?cached", "health/service/web?passing&stale"):
        assert len(site.get(path).json()) == 1
    for path in ("health/service/db", "status/leader", "kv/config/web/greeting?stale"):
        assert site.get(path).status == 500


@pytest.mark.long
@pytest.mark.parametrize(("count", "number"), [(2, signal.SIGKILL), (3, signal.SIGKILL), (3, signal.SIGSTOP)])
def test_a_running_application_loses_no_read(processes, count, number):
    site = Site(processes, ["s1", "s2", "s3"], STORES)
    paths = [*READS[:3], *READS[7:10], "status/leader"]
    paths += [f"{path}&wait=3s&index={site.get(path).headers['X-Consul-Index']}" for path in (READS[0], READS[8])]
    ages = {}
    stop = threading.Event()

    def keep_reading(path):
        first = site.get(path, site.token)
        while not stop.wait(0.1):
            answer = site.get(path, site.token)
            assert answer.status == 200, f"{path}: {answer.text}"
            assert answer.body == first.body or path == "status/leader"
            ages[path] = int(answer.headers.get("Age", 0))

    with ThreadPoolExecutor(len(paths)) as pool:
        readers = [pool.submit(keep_reading, path) for path in paths]

        def wait_until(what, condition):
            eventually(what, lambda: condition() or any(reader.done() for reader in readers), 90)

        try:
            wait_until("all have read", lambda: len(ages) == len(paths))
            lost = site.cluster.server_names[:count]
            pids = [pid for name in lost for pid in site.cluster.agents[name].process.tree()]
            for pid in pids:
                send(pid, number)
            wait_until("the outage is old", lambda: ages[paths[-1]] > 14)
            if number == signal.SIGKILL:
                site.cluster.start(*lost)
            else:
                for pid in pids:
                    send(pid, signal.SIGCONT)
            wait_until("all reads are live", lambda: not any(ages.values()))
        finally:
            stop.set()
        for reader in readers:
            reader.result()
