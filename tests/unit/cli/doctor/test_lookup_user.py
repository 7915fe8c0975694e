"""`rostra doctor`, run as root, does not give its privileges to a program in `retry_join`."""

import os

import pytest

from rostra.agent.config import load
from rostra.cli.doctor import examine, servers
from rostra.runtime.tls.secret import generate_secret

NOBODY = 65534


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can run a program as another user")
@pytest.mark.parametrize("owned", ["agent.hcl", "data"])
def test_program_runs_as_the_owner_of_the_configuration_or_data(tmp_path, monkeypatch, owned):
    file = tmp_path / "agent.hcl"
    found = []
    (tmp_path / "data").mkdir()
    file.write_text(
        f'data_dir = "{tmp_path}/data"\nbind_addr = "127.0.0.1"\nencrypt = "{generate_secret()}"\n'
        "retry_join = [\"exec=sh -c 'id -u; id -G'\"]\n"
    )
    os.chown(tmp_path / owned, NOBODY, NOBODY)

    async def discover(addresses, *args, **kwargs):
        found.extend(addresses)
        raise ValueError("the test needs no more")

    monkeypatch.setattr(servers, "discover", discover)
    monkeypatch.setattr(servers, "ANSWER_S", 60.0)
    monkeypatch.setattr(examine, "_within", lambda _, probes: ({}, {}) if "api" in probes else probes["servers"]())
    with pytest.raises(ValueError, match="needs no more"):
        examine.gather(load([f"-config-file={file}"]), [str(file)], (), "", lambda: (None, ()))
    assert found == [str(NOBODY)]
