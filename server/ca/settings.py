"""The configuration of the mesh CA, with the names and limits of Consul's `/v1/connect/ca/configuration`."""

import json
from collections.abc import Iterator, Mapping
from typing import NamedTuple, TypedDict, cast
from urllib.parse import urlsplit

from rostra.mesh.entries import lines
from rostra.mesh.fields import Cursor, Decoder, Duration, Field, Json, Number, Opaque, Switch, Table, Text, Unread
from rostra.runtime.tls.secret import is_loopback
from rostra.server.ca.vault_login import METHODS, AuthMethod, credential_files, params_problems
from rostra.wire.errors import BadRequest
from rostra.wire.values.durations import parse_duration

#: The first size of each is its default. TLS 1.3 has no P-224, which Consul takes.
KEY_BITS = {"ec": (256, 384, 521), "rsa": (4096, 2048, 3072)}
#: Which Vault is meant, and how it is reached. A new configuration keeps the credential only if these are unchanged.
OF_A_VAULT = (
    "Address",
    "Namespace",
    "RootPKIPath",
    "CAFile",
    "RootPKINamespace",
    "CAPath",
    "CertFile",
    "KeyFile",
    "TLSServerName",
    "TLSSkipVerify",
    "AuthMethod",
)
ADDRESS_RULE = "Address must be https://HOST[:PORT], or http:// on loopback: the mesh will trust the root that it gives"
#: These are used, and never stored with the configuration or shown.
_HANDED = ("Token", "PrivateKey", "RootCert")
_HOUR_S = 3600
_YEAR_S = 8760 * 3600


class Settings(NamedTuple):
    """A parsed CA configuration. A limit of 0 means unlimited."""

    provider: str
    leaf_ttl_s: int
    intermediate_ttl_s: int
    root_ttl_s: int
    key: tuple[str, int]  # type and bits
    leaves_per_s: float
    leaves_at_once: int


class ProviderConfig(TypedDict, total=False):
    """The Vault fields in the `Config` of a validated CA configuration. `settings_of` parses the remaining fields."""

    Address: str
    Namespace: str
    RootPKIPath: str
    RootPKINamespace: str
    CAFile: str
    CAPath: str
    CertFile: str
    KeyFile: str
    TLSServerName: str
    TLSSkipVerify: bool
    AuthMethod: AuthMethod


def provider_config(config: Mapping[str, object]) -> ProviderConfig:
    """Return the `Config` of a configuration that `read_config` has validated."""
    return cast(ProviderConfig, config.get("Config", {}))


def settings_of(config: Json) -> Settings:
    given = config.get("Config", {})

    def seconds(name: str, default: str) -> int:
        return parse_duration(given.get(name, default)) // 10**9

    key_type = given.get("PrivateKeyType", "ec")
    return Settings(
        config.get("Provider", "consul"),
        seconds("LeafCertTTL", "72h"),
        seconds("IntermediateCertTTL", "8760h"),
        seconds("RootCertTTL", "87600h"),
        (key_type, given.get("PrivateKeyBits", KEY_BITS.get(key_type, (0,))[0])),
        given.get("CSRMaxPerSecond", 0),
        given.get("CSRMaxConcurrent", 0),
    )


def read_config(given: object) -> tuple[Json, dict[str, str]]:
    """Validate a CA configuration, and return (the configuration without its secrets, the secrets by field name).

    The `Params` of an `AuthMethod` count as a secret, and are returned as JSON. Raises BadRequest listing all errors.
    """
    decoder = Decoder()
    config = _TABLE.read(given, Cursor(decoder))
    if decoder.errors:
        raise BadRequest(lines(decoder.errors))
    fields = config.get("Config", {})
    supplied = {name: fields.pop(name) for name in _HANDED if name in fields}
    if params := fields.get("AuthMethod", {}).pop("Params", None):
        supplied["Params"] = json.dumps(params)
    if fields.get("AuthMethod") == {}:
        del fields["AuthMethod"]
    return config, supplied


def vault_credential(config: Json, supplied: dict[str, str]) -> str:
    """Return the credential for Vault: the token or, if an auth method is configured, its `Params` as JSON.

    Raises BadRequest if the credential in `supplied` is missing or malformed.
    """
    method = config["Config"].get("AuthMethod")
    if method is None:
        if "Token" not in supplied:
            raise BadRequest("must provide a Vault token or configure a Vault auth method")
        return supplied["Token"]
    params = supplied.get("Params", "{}")
    if problems := list(params_problems(method["Type"], json.loads(params))):
        raise BadRequest("\n".join(problems))
    return params


def login_files(config: Json, supplied: dict[str, str]) -> dict[str, str]:
    """Return the paths of the files that a server sends to Vault when it logs in, by the field that names each file."""
    method = config.get("Config", {}).get("AuthMethod")
    files = credential_files(method["Type"], json.loads(supplied.get("Params", "{}"))) if method else {}
    return {f"AuthMethod.Params.{file.param}": name for file, name in files.items()}


def is_unencrypted(config: Json) -> bool:
    """Return whether Vault is on another host and reached without TLS."""
    parts = urlsplit(config.get("Config", {}).get("Address", ""))
    return parts.scheme == "http" and not is_loopback(parts.hostname or "")


def with_cluster_id(config: Json, cluster_id: str) -> Json:
    """Return a copy of the configuration with its `cluster_id` field set. An empty `cluster_id` removes the field."""
    fields = {name: value for name, value in config.get("Config", {}).items() if name != "cluster_id"}
    if cluster_id:
        fields["cluster_id"] = cluster_id
    rest = {name: value for name, value in config.items() if name != "Config"}
    return {"Config": fields, **rest} if fields else rest


class _Lifetime(Duration):
    """A duration that is stored as it was written, such as "72h".

    Tools compare the configuration that they read back with the one they wrote, and would take "72h0m0s" for a change.
    """

    def read(self, given: object, at: Cursor) -> object:
        ns = super().read(given, at)
        if ns and abs(ns) > 100 * _YEAR_S * 10**9:
            return at.reject(f"{at.path[-1]} must be less than 100 years")
        if ns is None:
            return None
        if type(given) is str:
            return given
        return self.show(ns)


def _together(config: Json) -> Iterator[str]:
    settings = settings_of(config)
    given = config.get("Config", {})
    if settings.leaf_ttl_s < _HOUR_S:
        yield "leaf cert TTL must be greater or equal than 1h0m0s"
    if settings.leaf_ttl_s > _YEAR_S:
        yield "leaf cert TTL must be less than 8760h0m0s"
    if settings.intermediate_ttl_s < 3 * settings.leaf_ttl_s:
        yield "Intermediate Cert TTL must be greater or equal than 3 * LeafCertTTL"
    if settings.root_ttl_s < settings.intermediate_ttl_s:
        yield "RootCertTTL must be greater or equal than IntermediateCertTTL"
    key_type, bits = settings.key
    if bits not in KEY_BITS.get(key_type, (bits,)):
        yield f"{key_type.upper()} key length must be one of {tuple(sorted(KEY_BITS[key_type]))} bits"
    if "RootCert" in given and "PrivateKey" not in given:
        yield "must provide a private key when providing a root cert; without one: rostra connect ca csr"
    if settings.provider == "vault":
        yield from (f"the provider vault needs {name}" for name in ("Address", "RootPKIPath") if name not in given)
    if "Token" in given and given.get("AuthMethod"):
        yield "only one of Vault token or Vault auth method can be provided, but not both"
    if ("CertFile" in given) != ("KeyFile" in given):
        yield "CertFile and KeyFile must be given together"
    if given.get("AuthMethod", {}).get("Type") == "cert" and "CertFile" not in given:
        yield "the auth method cert needs CertFile and KeyFile"
    for name, provider in (("PrivateKey", "consul"), *((name, "vault") for name in ("Token", *OF_A_VAULT))):
        if given.get(name) and settings.provider != provider:
            yield f"{name} is for the provider {provider}"


def _address(url: str) -> Iterator[str]:
    try:
        parts = urlsplit(url)
    except ValueError:
        parts = urlsplit("")
    if parts.scheme not in ("https", "http") or not parts.hostname or "@" in parts.netloc:
        yield ADDRESS_RULE


def _header(text: str) -> Iterator[str]:
    if not (text.isascii() and text.isprintable()):
        yield "it has a line break, or another character that HTTP cannot send"


def _has_type(auth_method: Json) -> Iterator[str]:
    if auth_method and "Type" not in auth_method:
        yield f"AuthMethod needs a Type: {', '.join(METHODS)}"


class _Ignored(Text):
    """A string field that is validated but not stored."""

    def read(self, given: object, at: Cursor) -> object:
        return None if super().read(given, at) is None else ""


_AUTH_METHOD = Table(
    Field(
        "Type",
        Text(" ".join(METHODS), 'the auth method "{}" is not supported (use Token, or another type)'),
        "The type of Vault's auth method.",
    ),
    Field("MountPath", Text(), "Where it is mounted below auth/; by default its type."),
    Field("Params", Opaque(), "The credentials, or the files that hold them."),
    rule=_has_type,
)
_PEM = Text(chars_max=16 << 10)
CONFIG = Table(
    Field("LeafCertTTL", _Lifetime(), "Life of a service's certificate."),
    Field("IntermediateCertTTL", _Lifetime(), "Life of the certificate that signs leaves."),
    Field("RootCertTTL", _Lifetime(), "Life of the next root."),
    Field("PrivateKeyType", Text("ec rsa"), "Of roots and intermediates."),
    Field("PrivateKeyBits", Number(), "Their size."),
    Field("CSRMaxPerSecond", Number(digits=2), "Leaves that one server signs in a second."),
    Field("CSRMaxConcurrent", Number(), "Leaves that one server signs at once."),
    Field("PrivateKey", _PEM, "The key of a root or subordinate CA of your own."),
    Field("RootCert", _PEM, "Its certificate."),
    Field("Address", Text(), "Of Vault.", rule=_address),
    Field("Token", Text(), "For Vault.", rule=_header),
    Field("Namespace", Text(), "In Vault.", rule=_header),
    Field("RootPKIPath", Text(), "Where Vault has the root."),
    Field("CAFile", Text(), "On each server: the CA of Vault's HTTPS."),
    Field("CAPath", Text(), "On each server: a directory of such CAs."),
    Field("CertFile", Text(), "On each server: a client certificate for Vault."),
    Field("KeyFile", Text(), "Its key."),
    Field("TLSServerName", Text(), "The name in Vault's certificate, if it is not that of Address."),
    Field("TLSSkipVerify", Switch(), "Do not verify Vault's certificate."),
    Field("AuthMethod", _AUTH_METHOD, "How servers log in to Vault, in place of Token."),
    Field("RootPKINamespace", Text(), "The namespace of RootPKIPath, if it is not Namespace.", rule=_header),
    Field("IntermediatePKINamespace", _Ignored(), "Without effect: servers keep the intermediate."),
    Field("IntermediatePKIPath", Text(), "Without effect: servers keep the intermediate."),
    Field("RotationPeriod", _Lifetime(), "Without effect, as in Consul."),
    Field("cluster_id", Text(), "Shown if a server's files chose the trust domain. It cannot be changed."),
)
_TABLE = Table(
    Field("Provider", Text("consul vault external", 'unknown CA provider "{}"'), "Who has the root's key."),
    Field("Config", CONFIG, "The rest."),
    *(Field(name, Unread(), "") for name in ("State", "ForceWithoutCrossSigning", "CreateIndex", "ModifyIndex")),
    rule=_together,
)
