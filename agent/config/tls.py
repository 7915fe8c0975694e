"""Validate the TLS settings and certificate files of the HTTPS port and the gRPC port, if those ports are enabled."""

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from rostra.agent.config.problems import LoadState
from rostra.agent.config.tolerated import refuse_if_new
from rostra.agent.definitions.values import Secret
from rostra.agent.settings.table import SETTINGS
from rostra.wire.values.address import SANS_MAX, is_address, is_dns_name
from rostra.wire.values.shell import shell_words

if TYPE_CHECKING:
    from rostra.runtime.tls.https import HttpsFiles

#: In the order of the fields of `HttpsFiles`.
_OF_FILES = ("cert_file", "key_file", "ca_file", "verify", "ca_path", "ciphers")
#: They are always offered.
_SUITES_OF_TLS_1_3 = ("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256")


class Listener(NamedTuple):
    """A TLS port. `prefix`, `port` and `min_version` name its fields in `Config`."""

    label: str
    prefix: str
    port: str
    min_version: str

    def files(self, value_of: Callable[[str], Any]) -> HttpsFiles:
        from rostra.runtime.tls.https import HttpsFiles

        return HttpsFiles(*(value_of(f"{self.prefix}_{name}") for name in _OF_FILES))

    def fields(self) -> list[str]:
        """Return the names of the `Config` fields that hold this port's TLS settings."""
        return [self.min_version, *(f"{self.prefix}_{name}" for name in _OF_FILES)]


HTTPS = Listener("HTTPS", "https", "https_port", "tls_min_version")
GRPC = Listener("gRPC with TLS", "grpc", "grpc_tls_port", "grpc_min_version")


def settle_tls(found: LoadState) -> None:
    v = found.values
    for listener in (HTTPS, GRPC):
        if v[listener.port] >= 0:
            _check(found, listener)
    if v["grpc_port"] >= 0 and v["grpc_tls_port"] < 0:
        _check_plain_grpc(found)
    _settle_rpc_verify(found)
    _settle_check_tls(found)
    _settle_auto_encrypt(found)
    general = found.given.get("verify_incoming")
    if (
        general
        and general.value
        and not v["https_verify"]
        and found.origin("https_verify")[1] == "verify_incoming_https"
    ):
        found.warnings.append(
            f"{found.origin('https_verify')[0]}: verify_incoming_https: HTTPS requires no client certificate; before"
            " Consul 1.12, verify_incoming = true required one regardless"
        )


def _settle_rpc_verify(found: LoadState) -> None:
    """Keep `rpc_verify` only where it has an effect. As in Consul, `auto_encrypt` needs no certificate."""
    v = found.values
    is_inherited = found.origin("rpc_verify")[1] in SETTINGS["rpc_verify"].inherits
    has_ca = v["check_ca_file"] or v["check_ca_path"]
    if not v["server"] or not v["encrypt"].reveal() or v["allow_auto_encrypt"] or (is_inherited and not has_ca):
        v["rpc_verify"] = False
    elif v["rpc_verify"] and not has_ca:
        refuse_if_new(found, *found.origin("rpc_verify"), "it needs the nodes' CA: give ca_file or ca_path")
    elif v["rpc_verify"]:
        from rostra.runtime.tls.https import HttpsFiles

        try:
            HttpsFiles("", "", v["check_ca_file"], True, v["check_ca_path"]).anchors()
        except ValueError as e:
            origin = found.origin("check_ca_file" if v["check_ca_file"] else "check_ca_path")
            if (*origin, str(e)) not in found.problems:
                refuse_if_new(found, *origin, f"{e}; no new node could enroll with `encrypt`")


def _settle_check_tls(found: LoadState) -> None:
    """Read the certificate, key and CA files that health checks use if `check_tls` is set.

    They are read while the configuration loads, so that a reload applies either all of the files or none.
    """
    v = found.values
    if not v["check_tls"]:
        return
    from rostra.runtime.parsing.pem import read_pem
    from rostra.runtime.tls.https import HttpsFiles

    files = HttpsFiles(v["check_cert_file"], v["check_key_file"], v["check_ca_file"], True, v["check_ca_path"])
    try:
        for path in filter(None, (files.cert, files.key, files.ca or files.ca_path)):
            found.watch(path)
        if bool(files.cert) != bool(files.key):
            raise ValueError("give both cert_file and key_file")
        if files.cert:
            files.context(None)
            v["check_certificate"] = Secret(f"{read_pem(files.cert)}\n{read_pem(files.key)}")
        v["check_anchors"] = files.anchors()
    except (ValueError, OSError) as e:
        if found.had_check_tls:
            found.reject_setting("check_tls", str(e))
        else:  # the files may appear later, and a reload then reads them
            found.concern(*found.origin("check_tls"), f"{e}; checks run without the agent's certificate and CAs")


def _settle_auto_encrypt(found: LoadState) -> None:
    v = found.values
    of_other_role = ("tls", "dns_san", "ip_san") if v["server"] else ("allow_tls",)
    found.unused |= {key: None for name in of_other_role if (key := f"auto_encrypt.{name}") in found.given}
    names = v["auto_encrypt_dns_san"], v["auto_encrypt_ip_san"]
    usable = tuple(filter(is_dns_name, names[0])), tuple(filter(is_address, names[1]))
    for field, given, kept in zip(("auto_encrypt_dns_san", "auto_encrypt_ip_san"), names, usable):
        v[field] = kept[:SANS_MAX]
        if left_out := [name for name in given if name not in v[field]]:
            why = f"{left_out[0][:64]!r} is left out: it is not valid there, or beyond the limit of {SANS_MAX}"
            found.concern(*found.origin(field), why)


def _check_plain_grpc(found: LoadState) -> None:
    """Report a configuration that seems to expect TLS on `ports.grpc`, as Consul served it before version 1.14."""
    of_grpc = [given for key, given in sorted(found.given.items()) if key.startswith("tls.grpc.") and given.value]
    inherits_certificate = found.values["grpc_cert_file"] and found.origin("grpc_cert_file")[1] != "tls.https.cert_file"
    is_unconfirmed = "grpc_port" in found.origins and "grpc_tls_port" not in found.origins
    unapplied = "it applies to ports.grpc_tls, which is off; ports.grpc has no TLS"
    if of_grpc and is_unconfirmed and not found.values["server"]:  # Consul's servers turn ports.grpc_tls on themselves
        refuse_if_new(found, of_grpc[0].where, "tls.grpc", f"{unapplied}: use ports.grpc_tls, or set that to -1")
    elif of_grpc:
        found.exposure(of_grpc[0].where, "tls.grpc", unapplied)
    elif inherits_certificate and is_unconfirmed:
        found.concern(
            *found.origin("grpc_port"),
            "this port has no TLS, although a certificate is set: use ports.grpc_tls, or set that to -1 to confirm",
        )


def _check(found: LoadState, listener: Listener) -> None:
    v = found.values
    prefix = listener.prefix
    files = listener.files(v.__getitem__)
    if not files.cert and not files.key and v["dev"] and not files.verify:
        found.concern(*found.origin(listener.port), "this port stays closed: with -dev it needs cert_file and key_file")
        v[listener.port] = -1
    elif bool(files.cert) != bool(files.key) or (v["dev"] and not files.cert):
        found.reject_setting(listener.port, f"{listener.label} needs a certificate: give cert_file and key_file")
    elif files.cert and files.verify and not files.ca and not files.ca_path:
        found.reject_setting(
            f"{prefix}_verify", f"{listener.label} needs the CA of its clients: give ca_file or ca_path"
        )
    elif _can_read_cas(found, prefix, files) and files.cert:  # without one, it serves the node's own
        _check_certificate(found, prefix, files)
    if files.ca and files.ca_path:
        found.concern(*found.origin(f"{prefix}_ca_path"), "not used, because ca_file takes precedence, as in Consul")
    _check_ciphers(found, prefix, files)


def _can_read_cas(found: LoadState, prefix: str, files: HttpsFiles) -> bool:
    if not files.cert and not files.verify:
        return True
    try:
        if files.ca_path and not files.ca:
            found.watch(files.ca_path)
        for path in files.ca_files():
            found.watch(path)
            if not files.ca:
                found.watch(os.path.dirname(path))
        files.anchors()
    except ValueError as e:
        _complain_once(found, f"{prefix}_ca_file" if files.ca else f"{prefix}_ca_path", str(e))
        return False
    return True


def _check_certificate(found: LoadState, prefix: str, files: HttpsFiles) -> None:
    """Validate a TLS certificate and its private key.

    At startup an expired certificate is only a warning, so that DNS and the mesh can still run. On a reload it is an
    error.
    """
    from datetime import UTC, datetime

    found.watch(files.cert)
    found.watch(files.key)
    now = datetime.now(UTC)
    try:
        files.context(now if found.is_reload else None)
        expiry = files.expiry(now)
        is_readable = os.stat(files.key).st_mode & 0o004
    except (ValueError, OSError) as e:
        is_of_key = files.key != files.cert and str(e).startswith(f"{files.key}: ")
        _complain_once(found, f"{prefix}_key_file" if is_of_key else f"{prefix}_cert_file", str(e))
        return
    if expiry and expiry not in found.warnings:
        found.warnings.append(expiry)  # `rostra doctor` has its own test for this
    if is_readable:
        found.exposure(
            *found.origin(f"{prefix}_key_file"),
            f"every user of this host can read the private key: chmod o-r {shell_words(files.key)}",
        )


def _check_ciphers(found: LoadState, prefix: str, files: HttpsFiles) -> None:
    from rostra.runtime.tls.https import cipher_suites

    suites = cipher_suites(files.ciphers)
    if unusable := [name for name, usable in suites.items() if not usable and name not in _SUITES_OF_TLS_1_3]:
        rest = "" if any(suites.values()) else "; none is left, so TLS 1.3 is required"
        found.concern(
            *found.origin(f"{prefix}_ciphers"), f"unknown or weak, and not offered: {', '.join(unusable)}{rest}"
        )


def _complain_once(found: LoadState, field_name: str, message: str) -> None:
    """Report a problem unless it is already reported: both ports may use the same file from `tls.defaults`."""
    if (*found.origin(field_name), message) not in found.problems:
        found.reject_setting(field_name, message)
