"""The proxies of a host share a page, and none of them can spoil it."""

import pytest

from rostra.agent.telemetry.envoy_names import Page
from rostra.connect_proxy.snapshot import Leaf, ProxySnapshot
from rostra.mesh.proxy_config import PROXY, TAGS, usable

WEB = ProxySnapshot("web-1", "web", "a.consul", "dc1", Leaf("-", "-"), ("-",))


def values(page, name):
    return [int(line.split()[-1]) for line in page.text().decode().splitlines() if line.startswith(name + "{")]


@pytest.mark.parametrize("report", ["", "[]", "{}", '{"": 1}', '{"": {"uptime": "1\\nforged 1"}}', "[" * 5000])
def test_proxy_with_a_malformed_report_is_down(report):
    page = Page()
    page.add_builtin(WEB, (), [report])
    assert values(page, "rostra_proxy_up") == [0]
    assert values(page, "envoy_server_uptime") == []


def test_a_name_has_one_type_and_the_memory_of_a_shared_envoy_is_counted_once():
    page = Page()
    name = "envoy_server_memory_allocated"
    page.add_envoy("shared", [f'# TYPE {name} gauge\n{name}{{a="b"}} 100\n'.encode()] * 2, ["api", "web"])
    page.add_builtin(WEB, (), ['{"": {"uptime": 900, "memory": 9}}', '{"": {"uptime": 1, "memory": 7}}'])
    assert values(page, name) == [50, 50, 7]
    assert page.text().decode().count(f"# TYPE {name} ") == 1


@pytest.mark.parametrize("tags", [["le=1"], ["a.b", "a_b"], ["1=x"], ["rostra.process=x"], ["consul_source_service=x"]])
def test_tag_that_prometheus_would_reject_is_ignored(tags):
    assert usable(PROXY, {TAGS: ["team=x", "local_cluster=y"]})
    assert not usable(PROXY, {TAGS: tags})
