"""A real Vault as the provider of the mesh CA, behind a server that runs in this process."""

import shutil
import time
from contextlib import suppress
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives import serialization

from rostra.server.ca import issue
from rostra.server.state.mesh.authority import authority_of
from rostra.wire.errors import BadRequest
from tests.support.ca.signing import leaf
from tests.support.ca.verification import is_good
from tests.support.real_vault import real_vault
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def vault(tmp_path_factory):
    with real_vault(tmp_path_factory.mktemp("vault"), tls=True) as vault:
        yield vault


class Mesh:
    def __init__(self, cluster, vault):
        self.cluster = cluster
        self.vault = vault

    @property
    def ca(self):
        return authority_of(self.cluster.servers["s1"].node.tables)

    async def change(self, kind, **args):
        """Return the warnings, once the new root signs."""
        outcome = await self.cluster.call(kind, {"force": ["s1"], "with_warnings": True, **args})
        await eventually(lambda: not self.ca.rotation.next_id)
        return "\n".join(outcome["warnings"])

    async def use(self, path, **fields):
        tls = {"CAFile": str(self.vault.ca_file), "TLSServerName": "localhost"}
        config = {"Address": self.vault.address, "RootPKIPath": path, **tls, **fields}
        return await self.change("ca.configure", config={"Provider": "vault", "Config": config})

    async def use_with_token(self, path, **fields):
        return await self.use(path, Token=self.vault.token(self.vault.documented_policy(path)), **fields)

    async def signs_under(self, root_pem):
        return is_good((await leaf(self.cluster, "s1"))["cert_pem"], root_pem, int(time.time() * 1000))


@pytest.fixture
async def mesh(vault, tmp_path):
    async with Cluster(tmp_path, size=1) as cluster:
        await leaf(cluster, "s1")
        yield Mesh(cluster, vault)


def mount_with_intermediate(vault, *, knows_root=True):
    top, root = vault.mount_with_root()
    path = vault.mount()
    csr = vault.write(f"{path}/intermediate/generate/internal", common_name="sub", key_type="ec")["data"]["csr"]
    signed = vault.write(f"{top}/root/sign-intermediate", csr=csr, ttl="43800h")["data"]["certificate"]
    vault.write(f"{path}/intermediate/set-signed", certificate=f"{signed}\n{root if knows_root else ''}")
    return path, root


async def test_mount_with_an_intermediate_signs_and_cross_signs(mesh, vault):
    with pytest.raises(BadRequest, match=r"ends before its root.*issuers/import/cert"):
        await mesh.use_with_token(mount_with_intermediate(vault, knows_root=False)[0])
    path, root = mount_with_intermediate(vault)
    assert await mesh.use_with_token(path) == ""
    assert mesh.ca.active.cert_pem == root
    assert await mesh.signs_under(root) is True
    assert await mesh.change("ca.configure", config={"Provider": "consul"}) == ""
    assert mesh.ca.active.cert_pem != root
    assert await mesh.signs_under(root) is True


async def test_new_root_in_the_same_mount_is_cross_signed_by_the_previous_issuer(mesh, vault):
    path, old = vault.mount_with_root()
    await mesh.use_with_token(path)
    new = vault.new_root(path)
    assert await mesh.change("ca.rotate", step="begin") == ""
    assert mesh.ca.active.cert_pem == new
    assert await mesh.signs_under(old) is True


async def test_rotation_warns_if_there_is_no_cross_signature(mesh, vault):
    path, old = vault.mount_with_root()
    await mesh.use(path, Token=vault.token(vault.policy({f"{path}/root/sign-intermediate": "update"})))
    vault.new_root(path)
    warning = await mesh.change("ca.rotate", step="begin")
    assert "not cross-signed" in warning
    assert f"403 to {path}/root/sign-self-issued: permission denied" in warning
    assert not await mesh.signs_under(old)


async def test_missing_mount_and_root_are_created(mesh, vault):
    with pytest.raises(BadRequest, match=r"nothing is mounted at new-a, and .*403 to sys/mounts/new-a"):
        await mesh.use("new-a", Token=vault.token(vault.policy({"new-a/*": "read update"})))
    empty = vault.mount()
    rules = {"sys/mounts/new-a": "create update", "new-a/*": "read update sudo", f"{empty}/*": "update sudo"}
    for path in ("new-a", empty):
        assert await mesh.use(path, Token=vault.token(vault.policy(rules)), RootCertTTL="20000h") == ""
        root = mesh.ca.active
        assert root.cert_pem.strip() == vault.call("GET", f"{path}/ca/pem").strip()
        assert root.key_type == "ec"
        assert (root.not_after_ms - root.not_before_ms) // 3_600_000 == 20000
    await mesh.change("ca.rotate", step="begin")
    assert mesh.ca.active.id == root.id


async def test_short_lifetime_of_a_mount_gets_a_warning(mesh, vault):
    path, _ = vault.mount_with_root("768h")
    warning = await mesh.use_with_token(path)
    assert f"vault secrets tune -max-lease-ttl=87600h {path}" in warning
    assert list((await mesh.cluster.call("ca.status", {}))["Warnings"]) == [warning]


async def test_tls_fields(mesh, vault, tmp_path):
    path, _ = vault.mount_with_root()
    (tmp_path / "cas").mkdir()
    for fields, error in (
        ({"TLSServerName": "other.example"}, "mismatch"),
        ({"CAFile": "", "TLSSkipVerify": False}, "CERTIFICATE_VERIFY_FAILED"),
        ({"CAFile": "", "CAPath": str(tmp_path / "cas")}, "CAPath: this server cannot read certificates"),
        ({"CertFile": str(vault.ca_file), "KeyFile": str(vault.ca_file)}, "CertFile, KeyFile: this server cannot read"),
    ):
        with pytest.raises(BadRequest, match=error):
            await mesh.use_with_token(path, **fields)
    shutil.copy(vault.ca_file, tmp_path / "cas" / "any-name")
    assert await mesh.use_with_token(path, CAFile="", CAPath=str(tmp_path / "cas")) == ""
    with pytest.raises(BadRequest, match="must provide a Vault token"):  # the stored one is not sent unverified
        await mesh.use(path, CAFile="", CAPath=str(tmp_path / "cas"), TLSSkipVerify=True)
    assert "TLSSkipVerify is set" in await mesh.use_with_token(path, CAFile="", TLSServerName="", TLSSkipVerify=True)


async def test_approle_credentials_are_sealed_hidden_and_kept(mesh, vault, tmp_path):
    path, root = vault.mount_with_root()
    vault.write("sys/auth/apps", type="approle")
    vault.write("auth/apps/role/mesh", policies=vault.documented_policy(path))
    params = {
        "role_id": vault.call("GET", "auth/apps/role/mesh/role-id")["data"]["role_id"],
        "secret_id": vault.write("auth/apps/role/mesh/secret-id")["data"]["secret_id"],
    }
    method = {"Type": "approle", "MountPath": "apps"}
    with pytest.raises(BadRequest, match="to auth/apps/login: invalid"):
        await mesh.use(path, AuthMethod={**method, "Params": {**params, "secret_id": "wrong"}})
    tokens = vault.call("GET", "auth/token/accessors?list=true")["data"]["keys"]
    await mesh.use(path, AuthMethod={**method, "Params": params})
    assert mesh.ca.config["Config"]["AuthMethod"] == method
    assert mesh.ca.active.cert_pem == root
    assert vault.call("GET", "auth/token/accessors?list=true")["data"]["keys"] == tokens

    session = mesh.cluster.session(mesh.cluster.servers["s1"])
    written = b"".join([piece async for piece in session.download("snapshot.save", {"mode": "default"})])
    for file in filter(Path.is_file, tmp_path.rglob("*")):
        with suppress(FileNotFoundError):
            written += file.read_bytes()
    assert len(params) == 2
    for value in params.values():
        assert value.encode() not in written

    await mesh.use(path, AuthMethod=method, LeafCertTTL="24h")  # as get-config shows it
    before = mesh.ca.active.intermediates_pem
    await mesh.change("ca.rotate", step="begin")
    assert mesh.ca.active.intermediates_pem != before


async def test_jwt_is_read_from_its_file_at_each_login(mesh, vault, tmp_path):
    path, root = vault.mount_with_root()
    key = serialization.load_pem_private_key(issue.create_key().encode(), None)
    public = key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    vault.write("sys/auth/jwt", type="jwt")
    vault.write("auth/jwt/config", jwt_validation_pubkeys=[public.decode()])
    policy = vault.documented_policy(path)
    vault.write("auth/jwt/role/mesh", role_type="jwt", user_claim="sub", bound_subject="server", policies=policy)
    file = tmp_path / "jwt"
    valid = {"iat": int(time.time()), "exp": int(time.time()) + 600}
    file.write_text(jwt.encode({"sub": "server", **valid}, key, "ES256") + "\n")
    await mesh.use(path, AuthMethod={"Type": "jwt", "Params": {"role": "mesh", "path": str(file)}})
    assert await mesh.signs_under(root)
    file.write_text(jwt.encode({"sub": "other", **valid}, key, "ES256"))
    with pytest.raises(BadRequest, match=r"to auth/jwt/login: .*subject"):
        await mesh.change("ca.rotate", step="begin")


async def test_login_by_password_and_by_client_certificate(mesh, vault, tmp_path):
    path, root = vault.mount_with_root()
    policy = vault.documented_policy(path)
    vault.write("sys/auth/userpass", type="userpass")
    vault.write("auth/userpass/users/mesh", password="of-the-test", policies=policy)
    await mesh.use(path, AuthMethod={"Type": "userpass", "Params": {"username": "mesh", "password": "of-the-test"}})
    before = mesh.ca.active.intermediates_pem

    vault.write(f"{path}/roles/client", allow_any_name=True, key_type="ec")
    issued = vault.write(f"{path}/issue/client", common_name="server", ttl="1h")["data"]
    vault.write("sys/auth/cert", type="cert")
    vault.write("auth/cert/certs/mesh", certificate=root, policies=policy)
    (tmp_path / "cert").write_text(issued["certificate"])
    (tmp_path / "key").write_text(issued["private_key"])
    await mesh.use(path, AuthMethod={"Type": "cert"}, CertFile=str(tmp_path / "cert"), KeyFile=str(tmp_path / "key"))
    assert mesh.ca.active.intermediates_pem != before
    assert mesh.ca.config["Config"]["AuthMethod"] == {"Type": "cert"}
