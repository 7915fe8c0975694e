"""The configuration of Vault's auth methods, and the files that they may read."""

import os

import pytest

from rostra.server.ca.settings import read_config, vault_credential
from rostra.server.ca.vault_login import login_request
from rostra.wire.errors import BadRequest


def config(**fields):
    return {"Provider": "vault", "Config": {"Address": "https://v", "RootPKIPath": "p", **fields}}


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"AuthMethod": {}}, "must provide a Vault token or"),
        ({"Token": "t", "AuthMethod": {"Type": "jwt"}}, "not both"),
        ({"AuthMethod": {"Type": "aws"}}, '"aws" is not supported.*approle, jwt'),
        ({"AuthMethod": {"Params": {"jwt": "x"}}}, "needs a Type"),
        ({"AuthMethod": {"Type": "jwt", "Params": {"role": "r"}}}, "needs jwt or path"),
        ({"AuthMethod": {"Type": "jwt", "Params": {"path": ["a"]}}}, "Params.path must be a text"),
        ({"AuthMethod": {"Type": "cert"}}, "needs CertFile and KeyFile"),
        ({"Token": "t", "KeyFile": "k"}, "must be given together"),
    ],
)
def test_invalid_configuration_is_refused(fields, error):
    with pytest.raises(BadRequest, match=error):
        vault_credential(*read_config(config(**fields)))


def test_stored_configuration_has_no_params_and_reads_back_unchanged():
    method = {"type": "approle", "params": [{"role_id": "r", "secret_id": "s"}]}
    stored, handed = read_config(config(auth_method=method, tls_skip_verify=False, intermediate_pki_namespace="n"))
    assert stored == config(AuthMethod={"Type": "approle"})
    assert list(handed) == ["Params"]
    assert read_config(stored) == (stored, {})


def test_only_a_credential_inside_token_dirs_is_read(tmp_path):
    def login(name, token_dirs=()):
        return login_request({"Type": "approle"}, {"role_id_file_path": str(tmp_path / name)}, token_dirs)

    (tmp_path / "in").mkdir()
    (tmp_path / "in/role").write_text("role-1\n")
    (tmp_path / "other").write_text("role-2")
    (tmp_path / "in/link").symlink_to(tmp_path / "other")
    (tmp_path / "agent.hcl").write_text('encrypt = "secret"')
    os.mkfifo(tmp_path / "pipe")
    assert login("in/role", [str(tmp_path / "in")]) == ("auth/approle/login", {"role_id": "role-1"})
    for name in ("other", "in/link", "in/../other"):
        with pytest.raises(BadRequest, match="outside this server's token_dirs"):
            login(name, [str(tmp_path / "in")])
    for name in ("agent.hcl", "pipe", "in", "missing", "nul\0"):
        with pytest.raises(BadRequest, match="role_id_file_path: this server cannot read"):
            login(name)


def test_custom_secret_id_may_have_punctuation(tmp_path):
    (tmp_path / "id").write_text("a+b/c!==\n")
    params = {"secret_id_file_path": str(tmp_path / "id")}
    assert login_request({"Type": "approle"}, params, ())[1] == {"secret_id": "a+b/c!=="}
