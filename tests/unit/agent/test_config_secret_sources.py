"""Secrets from files and environment variables."""

import json

import pytest

from rostra.agent.config import SETTINGS, ConfigErrors, load
from rostra.agent.definitions.values import SECRET_KEY, TOKEN

BASE = ["-data-dir=/nonexistent/rostra", "-node=n1", "-bind=127.0.0.1"]
SECRET = "YfgfYzXtpxgIlKT6JFUr2r+QoJzNeczaqyJGECd29Ts="


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "secret"
    path.write_text(f"\ufeff{SECRET}\r\n")
    path.chmod(0o600)
    return path


def of(text):
    return load([*BASE, f"-hcl={text}"])


@pytest.mark.parametrize("name", [name for name, one in SETTINGS.items() if one.kind in (TOKEN, SECRET_KEY)])
def test_every_secret_setting_comes_from_a_file_or_variable(name, file, monkeypatch):
    monkeypatch.setenv("THE_SECRET", f"{SECRET}\n")
    for key in SETTINGS[name].keys:
        for value in ({"file": str(file)}, {"env": "THE_SECRET"}):
            for block in reversed(key.split(".")):
                value = {block: value}
            (file.parent / "a.json").write_text(json.dumps(value))
            config = load([*BASE, f"-config-file={file.parent}/a.json"])
            assert getattr(config, name).reveal() == SECRET
            assert SECRET not in repr(config)


def test_definitions_take_tokens_and_headers_from_a_file(file):
    source = f'{{ file = "{file}" }}'
    config = of(f"""
        service {{ name = "web", token = {source}
          check {{ http = "http://127.0.0.1/", interval = "1s", header {{ A = {source}, B = ["b", {source}] }} }} }}
        check {{ name = "c", ttl = "1s", token {source} }}
        watches = [{{ type = "nodes", args = ["true"], token = {source} }}]""")
    assert [each[0].value["token"] for each in (config.services, config.checks, config.watches)] == [SECRET] * 3
    assert config.services[0].value["check"]["header"] == {"A": [SECRET], "B": ["b", SECRET]}
    assert str(file) in dict(config.sources)  # so auto_reload_config watches it


def test_vault_token_and_cloud_credentials_come_from_a_file(file):
    vault = f'address = "https://v", root_pki_path = "r", intermediate_pki_path = "i", token = {{ file = "{file}" }}'
    config = of(f'server = true connect {{ ca_provider = "vault", ca_config {{ {vault} }} }}')
    assert SECRET in config.ca_config.reveal()
    config = of(f'retry_join = ["provider=aws tag_key=a tag_value=b secret_access_key_file={file}"]')
    assert json.loads(config.join_sources[0].details.reveal())["secret_access_key"] == SECRET


def test_strings_and_maps_keep_their_meaning():
    for text in ("file:/etc/hostname", "@/etc/hostname", "env:HOME", "$HOME"):
        assert of(f'acl_token = "{text}"').token_default.reveal() == text
    assert of('service { name = "a", meta { env = "HOME" } }').services[0].value["meta"] == {"env": "HOME"}


@pytest.mark.parametrize(
    ("source", "content", "mode", "said"),
    [
        ('file = "FILE.absent"', SECRET, 0o600, "No such file or directory"),
        ('file = "FILE"', " \n", 0o600, "is empty"),
        ('file = "FILE"', f"{SECRET}\n{SECRET}", 0o600, "more than one line"),
        ('file = "FILE"', SECRET, 0o602, "chmod o-w"),
        ('file = "/"', SECRET, 0o600, "not a regular file"),
        ('env = "NO_SUCH_VARIABLE"', SECRET, 0o600, "NO_SUCH_VARIABLE is not set"),
        ('file = "FILE", env = "HOME"', SECRET, 0o600, 'must be a string, { file = "PATH" } or { env = "NAME" }'),
    ],
)
def test_unusable_source_is_one_error_without_the_secret(file, source, content, mode, said):
    file.write_text(content)
    file.chmod(mode)
    with pytest.raises(ConfigErrors) as raised:
        of(f"acl_token = {{ {source.replace('FILE', str(file))} }}")
    (problem,) = raised.value.problems
    assert problem.key == "acl_token"
    assert said in problem.message
    assert SECRET not in problem.message


def test_world_readable_file_gets_a_warning(file):
    file.chmod(0o644)
    assert "chmod o-r" in of(f'encrypt {{ file = "{file}" }}').concerns[0]
