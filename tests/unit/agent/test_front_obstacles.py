"""The obstacles that `rehearse` and `front` share, and the attachment's format."""

import json

import pytest

from rostra.agent.migration.attachment import Attachment
from rostra.runtime.migration.front_obstacles import of_proxies, of_settings


@pytest.mark.parametrize(
    ("allowed", "count"), [([], 0), (["::1/128", "127.0.0.0/8"], 0), (["127.0.0.1/32"], 1), (["127.250.85.0/25"], 1)]
)
def test_consul_must_allow_writes_from_every_relay_address(allowed: list[str], count: int) -> None:
    assert len(list(of_settings({"AllowWriteHTTPFrom": allowed}))) == count


def test_only_transparent_proxies_depend_on_virtual_addresses() -> None:
    (found,) = of_proxies({"a": {}, "b": {"Proxy": {"Mode": ""}}, "c": {"Proxy": {"Mode": "transparent"}}})

    assert "proxy c needs" in found


def test_attachment_drops_the_check_tokens_that_a_release_has_stored() -> None:
    assert b"secret" not in Attachment.of({"address": "", "check_tokens": {"disk": "secret"}}).encoded()
    assert Attachment.of(json.loads(Attachment("", owns_ports=True).encoded())).owns_ports
