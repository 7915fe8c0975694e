import re

import pytest

from rostra.agent.checks import kinds
from rostra.agent.definitions.fields import read
from rostra.agent.definitions.schema import CHECK, PROXY, SERVICE, api_name
from rostra.agent.definitions.types import DecodeError
from rostra.mesh.fields import Table


@pytest.mark.parametrize(
    "api",
    ["ID", "CheckID", "HTTP", "TLSSkipVerify", "TLSServerName", "GRPCUseTLS", "DockerContainerID", "TTL", "TCP",
     "DeregisterCriticalServiceAfter", "OutputMaxSize", "AliasNode", "DestinationServiceID", "EnableTagOverride"],
)  # fmt: skip
def test_api_name_follows_from_file_name(api: str) -> None:
    snake = re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", api).lower()
    assert api_name(snake) == api


def test_check_types_use_only_known_fields() -> None:
    for kind in kinds.KINDS:
        assert {*kind.asked_by, *kind.needs} <= set(CHECK.by_name), kind.name


def test_every_check_field_of_a_file_is_accepted_over_http() -> None:
    assert set(CHECK.in_files) <= set(CHECK.by_name)


@pytest.mark.parametrize("table", [SERVICE, CHECK, PROXY])
def test_all_spellings_match_and_null_equals_absent(table: Table) -> None:
    for name, field in table.by_name.items():
        for spelling in (name, field.api, field.api.lower(), field.api.upper()):
            assert table.find(spelling) is field
    assert read(table, dict.fromkeys(table.by_name)) == read(table, {})


def test_durations_of_bodies_are_text_or_nanoseconds() -> None:
    assert read(CHECK, {"Interval": "1.5s", "Timeout": 2e9, "TTL": 5})["interval"] == 1_500_000_000
    assert read(CHECK, {"Interval": "", "Timeout": 2e9, "TTL": 5})["timeout"] == 2_000_000_000
    with pytest.raises(DecodeError, match=r"^TTL must be a duration"):
        read(CHECK, {"TTL": 1e300})
