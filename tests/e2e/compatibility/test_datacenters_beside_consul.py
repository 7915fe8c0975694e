"""Two federated Rostra sites respond like two federated sites of real Consul, and Prometheus reads the remote one.

`datacenters_beside_consul/*.txt` have the format of `test_http_beside_consul.py`, and build on each other. A request
goes to dc1 with the management token, unless the lines `At: dc2` or `X-Consul-Token: …` follow it. There are two more
kinds of line:

    CLI DATACENTER WORDS        run a command; its exit status and its standard output are compared
    DIG DATACENTER:NAME TYPE    send a DNS query; its response code and its records are compared
"""

import json
import re
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.consul.differences import is_listed
from tests.support.consul.scripted_requests import Beside, requests
from tests.support.hosts.prometheus import PROMETHEUS, targets
from tests.support.processes import Api, Processes, dig, eventually, free_port, run
from tests.support.real_consul import CONSUL, Asked, needs_consul
from tests.support.site_pair import MANAGEMENT, SitePair

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.e2e]

STORIES = Path(__file__).with_name("datacenters_beside_consul")
FILES = sorted(STORIES.glob("[0-9]*.txt"))
UNREACHABLE = STORIES / "unreachable.txt"
#: Consul puts this before an error that another datacenter returned.
_FORWARDED = re.compile(r"(rpc error making call: )+")


class Side:
    """Sends the requests, commands and DNS queries of the files to one pair of sites."""

    def __init__(self, pair: SitePair) -> None:
        self._pair = pair
        self.headers: Any = {}

    def __call__(self, method: str, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        self.headers = {}
        if method in ("CLI", "DIG"):
            words = (body.decode() if isinstance(body, bytes) else body).split()
            return self._run(path, words) if method == "CLI" else self._dig(*path.split(":"), *words)
        with closing(Asked(self._pair.hosts[headers.pop("At", "dc1")], self._pair.ports.http)) as ask:
            status, found = ask(method, path, body, **{"X-Consul-Token": MANAGEMENT} | headers)
            self.headers = ask.headers
        return status, _FORWARDED.sub("", found) if isinstance(found, str) else _without_indexes(found)

    def _run(self, at: str, words: list[str]) -> tuple[int, str]:
        env = self._pair.env | {"CONSUL_HTTP_ADDR": self._pair.address(at), "CONSUL_HTTP_TOKEN": MANAGEMENT}
        done = run([*self._pair.program, *words], env=env)
        return done.status, done.out

    def _dig(self, at: str, name: str, kind: str) -> tuple[int, list[str]]:
        text = dig(self._pair.hosts[at], self._pair.ports.dns, "+noall", "+comments", "+answer", name, kind)
        records = [" ".join(line.split()) for line in text.splitlines() if line and not line.startswith(";")]
        return ["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN"].index(re.findall(r"status: (\w+)", text)[0]), records


def _without_indexes(value: Any) -> Any:
    """Drop `CreateIndex` from all objects but keys. Replication decides how often the others are written."""
    if isinstance(value, list):
        return [_without_indexes(one) for one in value]
    if isinstance(value, dict) and "Key" not in value:
        return {
            name: _without_indexes(one) for name, one in value.items() if name not in ("CreateIndex", "ModifyIndex")
        }
    return value


@pytest.fixture(scope="module")
def pairs(module_processes: Processes) -> list[SitePair]:
    """Rostra's sites, and Consul's if it is installed."""
    found = [SitePair(module_processes)]
    if CONSUL:
        found.append(SitePair(module_processes, [CONSUL], found[0].ports))
    for pair in found:
        pair.wait_until_linked()
    return found


@pytest.fixture(scope="module")
def beside(pairs: list[SitePair]) -> Beside:
    return Beside(*map(Side, pairs))


def play(file: Path, beside: Beside) -> None:
    wrong = [found for scripted in requests(file.read_text()) if (found := beside.play(scripted))]
    assert not wrong, "\n" + "\n".join(wrong)


@needs_consul
@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_responses_match_consul_or_have_a_known_difference(file: Path, beside: Beside) -> None:
    play(file, beside)


def _allow_remote_exec(pair: SitePair) -> None:
    """Give the anonymous token, with which agents run jobs, the permissions for that."""
    rules = {"event_prefix": {"_rexec": {"policy": "read"}}, "key_prefix": {"_rexec": {"policy": "write"}}}
    policy = pair.request("dc1", "PUT", "acl/policy", {"Name": "jobs", "Rules": json.dumps(rules)})
    path = "acl/token/00000000-0000-0000-0000-000000000002"
    policies = pair.request("dc1", "GET", path).get("Policies") or []
    pair.request("dc2", "PUT", path, {"Policies": [*policies, {"ID": policy["ID"]}]})


def test_commands_and_configured_watches_act_on_the_other_datacenter(
    pairs: list[SitePair], module_processes: Processes
) -> None:
    pair = pairs[0]
    side = Side(pairs[0])

    def output(words: str) -> str:
        status, text = side("CLI", "dc1", words)
        assert status == 0, words
        return str(text)

    pair.request("dc2", "PUT", "kv/watched", "far")
    assert json.loads(output("watch -datacenter=dc2 -type=key -key=watched"))["Value"] == "ZmFy"
    eventually("the configured watch runs its handler", lambda: "ZmFy" in pair.watched.read_text())
    held = f"{' '.join(pair.program)} kv get -datacenter=dc2 -detailed job/.lock"
    assert re.search(r"Session +[0-9a-f-]{36}", output(f"lock -datacenter=dc2 job {held}"))
    _allow_remote_exec(pair)
    eventually(
        "dc2 runs a job", lambda: "==> p: finished with exit code 0" in output("exec -datacenter=dc2 -wait=1s true")
    )
    output("event -datacenter=dc2 -name=far")
    assert [len(pair.request(at, "GET", "event/list?name=far")) for at in pair.hosts] == [0, 1]
    assert re.findall(r"(?m)^(\S+) +\S+ +alive", output("members -wan")) == ["o.dc1", "p.dc2"]
    assert "known_datacenters = 2" in output("info")
    assert eventually("both have coordinates", lambda: output("rtt -wan p.dc2"), 20).startswith(
        "Estimated p.dc2 <-> o.dc1"
    )
    file = module_processes.directory / "far.snap"
    output(f"snapshot save -datacenter=dc2 {file}")
    assert "(dc2)" in output(f"snapshot inspect {file}")


@pytest.mark.skipif(PROMETHEUS is None, reason="no Prometheus: neither .peers/usr/bin/prometheus nor on the path")
def test_prometheus_follows_the_instances_of_the_other_datacenter(
    pairs: list[SitePair], module_processes: Processes
) -> None:
    pair = pairs[0]
    directory = module_processes.directory

    def register(datacenter: str, instance: str) -> None:
        service = {"Service": "scraped", "ID": instance, "Port": pair.ports.http}
        node = {"Datacenter": datacenter, "Node": instance, "Address": pair.hosts[datacenter]}
        pair.request("dc1", "PUT", "catalog/register", node | {"Service": service})

    register("dc1", "near-1")
    register("dc2", "far-1")
    discovery = {"server": pair.address("dc1"), "datacenter": "dc2", "token": MANAGEMENT, "services": ["scraped"]}
    labels = {"service_id": "instance", "dc": "dc"}
    job = {
        "job_name": "far",
        "consul_sd_configs": [discovery | {"refresh_interval": "1s"}],
        "relabel_configs": [{"source_labels": [f"__meta_consul_{a}"], "target_label": b} for a, b in labels.items()],
    }
    (directory / "prometheus.json").write_text(json.dumps({"scrape_configs": [job]}))  # JSON is YAML
    api = Api(pair.hosts["dc1"], free_port(pair.hosts["dc1"]))
    flags = [f"--config.file={directory}/prometheus.json", f"--storage.tsdb.path={directory}/tsdb"]
    process = module_processes.start([str(PROMETHEUS), *flags, f"--web.listen-address={api.address}"])

    found = eventually("the remote instance is a target", lambda: targets(api), 30)
    assert {name: target["dc"] for name, target in found.items()} == {"far-1": "dc2"}
    register("dc2", "far-2")
    eventually("a blocking query reports the second one", lambda: set(targets(api)) == {"far-1", "far-2"}, 30)
    process.stop()


@needs_consul
def test_responses_about_an_unreachable_datacenter(pairs: list[SitePair], beside: Beside) -> None:
    for pair in pairs:
        pair.processes["dc2"].kill_tree()
    play(UNREACHABLE, beside)


def test_known_differences_are_few_and_documented(record_property: Callable[[str, object], None]) -> None:
    scripted = [one for file in (*FILES, UNREACHABLE) for one in requests(file.read_text())]
    kinds = Counter(one.method if one.method in ("CLI", "DIG") else "HTTP" for one in scripted)
    different = [one for one in scripted if one.differs]
    record_property("told", f"two datacenters beside Consul: {dict(kinds)}; {len(different)} differ")
    assert len(scripted) - len(different) >= 150
    assert not {one.why for one in different if not is_listed(one.why, one.differs)}
