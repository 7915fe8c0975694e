"""Earlier releases ignored the reconnect timeouts, so no value stops an agent."""

from pathlib import Path

import pytest

from rostra.agent.config import load
from rostra.agent.config.problems import ConfigErrors


@pytest.mark.parametrize(
    ("text", "seconds", "warning"),
    [
        ("server = true", 0, ""),
        ('server = true\nreconnect_timeout = "72h"', 259_200, ""),
        ('server = true\nreconnect_timeout = "30s"', 30, "ordinary reboot"),
        ('server = true\nreconnect_timeout = "-1h"', 0, "cannot be"),
        ('server = true\nadvertise_reconnect_timeout = "1h"', 0, "no effect on a server"),
        ('advertise_reconnect_timeout = "15m"', 0, ""),
        ('advertise_reconnect_timeout = "1m"', 0, "ordinary reboot"),
        ('reconnect_timeout = "8h"', 28_800, "without effect here"),
    ],
)
def test_doubtful_timeout_loads_with_a_warning(tmp_path: Path, text: str, seconds: int, warning: str) -> None:
    config = load([f"-data-dir={tmp_path}", "-bind=127.0.0.1", "-node=a", f"-hcl={text}"])
    assert config.reconnect_timeout_s == seconds
    assert [warning in one for one in config.warnings] == ([True] if warning else [])


@pytest.mark.parametrize("value", ['= "soon"', "= 72", "{ a = 1 }"])
def test_malformed_timeout_is_an_error(tmp_path: Path, value: str) -> None:
    with pytest.raises(ConfigErrors, match=r"reconnect_timeout: .*duration"):
        load([f"-data-dir={tmp_path}", "-bind=127.0.0.1", "-node=a", "-server", f"-hcl=reconnect_timeout {value}"])
