"""Errors in the HTTPS files are reported with their path, before the listener serves."""

import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from rostra.cli.main import main
from rostra.runtime.tls.https import HttpsFiles

NOW = datetime.now(UTC)


@pytest.fixture
def made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    for words in (["ca", "create"], ["cert", "create", "-server"], ["cert", "create", "-client"]):
        assert main(["tls", *words]) == 0
    return tmp_path


def files(made: Path, **changed: str) -> HttpsFiles:
    server = {"cert": "dc1-server-consul-0.pem", "key": "dc1-server-consul-0-key.pem", "ca": "consul-agent-ca.pem"}
    found = {name: str(made / path) for name, path in {**server, **changed}.items()}
    return HttpsFiles(found["cert"], found["key"], found["ca"])


def test_good_files_make_a_context(made: Path) -> None:
    assert files(made).context(NOW).minimum_version == ssl.TLSVersion.TLSv1_2


def test_a_ca_is_not_overwritten(made: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["tls", "ca", "create"]) == 1
    assert "consul-agent-ca.pem already exists." in capsys.readouterr().err


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"cert": "nope.pem"}, "nope.pem: No such file"),
        ({"key": "dc1-client-consul-0-key.pem"}, "dc1-client-consul-0-key.pem: it is not the key of the certificate"),
        ({"key": "consul-agent-ca.pem"}, "it has no private key as PEM"),
        ({"cert": "consul-agent-ca-key.pem"}, "it has no certificate as PEM"),
        ({"ca": "consul-agent-ca-key.pem"}, "it has no certificates as PEM"),
    ],
)
def test_a_wrong_file_is_named(made: Path, changed: dict[str, str], said: str) -> None:
    with pytest.raises(ValueError, match=said):
        files(made, **changed).context(NOW)


def test_an_expired_certificate_is_refused(made: Path) -> None:
    with pytest.raises(ValueError, match="has expired on"):
        files(made).context(NOW + timedelta(days=400))


def test_files_that_others_can_change_are_refused(made: Path) -> None:
    (made / "consul-agent-ca.pem").chmod(0o646)
    with pytest.raises(ValueError, match="other users of this host can change it"):
        files(made).context(NOW)
