"""Restricts which files on a server may be used as Vault credentials, for an auth method or as a client certificate.

An operator who configures the CA also chooses Vault's address. Without this restriction, that operator could make a
server send its files to an address that the operator controls. If the `token_dirs` setting is used, credential files
are read only from those directories. Otherwise a configuration that is set through the API may name only files in
`SECRET_DIRS`.
"""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePath
from urllib.parse import urlsplit

from rostra.runtime.network.listeners import tcp_listeners
from rostra.runtime.tls.secret import is_loopback
from rostra.wire.errors import BadRequest
from rostra.wire.values.address import pack_address

#: Consul's default for `token_dirs`.
SECRET_DIRS = ("/run/secrets", "/var/run/secrets")


def client_certificate_files(fields: Mapping[str, object]) -> dict[str, str]:
    """Return the paths of the TLS client certificate and key (`CertFile`, `KeyFile`) that are set in a CA's
    `Config`.
    """
    return {name: str(fields[name]) for name in ("CertFile", "KeyFile") if name in fields}


def within_token_dirs(field: str, name: str, token_dirs: Sequence[str]) -> Path:
    """Resolve the file `name` to its real path, and check that the path is inside one of `token_dirs`.

    Raises BadRequest if the path is outside them. An empty `token_dirs` allows any path.
    """
    path = Path(os.path.realpath(name))
    if token_dirs and not any(path.is_relative_to(os.path.realpath(one)) for one in token_dirs):
        raise BadRequest(f"{field}: {name} is outside this server's token_dirs ({', '.join(token_dirs)})")
    return path


def check_named_by_api(files: dict[str, str], address: str) -> None:
    """Check the credential files that a CA configuration from the API names. Raises BadRequest for any outside
    `SECRET_DIRS`.

    The check is waived if Vault's `address` is a loopback address, and Vault runs as root or as this server's user.
    Such a Vault could read the files anyway.
    """
    for field, name in files.items():
        path = PurePath(name)
        is_inside = ".." not in path.parts and any(map(path.is_relative_to, SECRET_DIRS))
        if not is_inside and not is_own_listener(address):
            raise BadRequest(
                f"{field}: {name[:200]} is outside {' and '.join(SECRET_DIRS)}."
                " Move the file there, or set token_dirs on the servers to allow its directory"
            )


def is_own_listener(address: str) -> bool:
    """Return whether `address` is a loopback address at which root or this server's user is listening.

    The owner matters because any local user can open a loopback port.
    """
    parts = urlsplit(address)
    host = parts.hostname or ""
    try:
        port = parts.port or (443 if parts.scheme == "https" else 80)
    except ValueError:
        return False
    if not (ip := pack_address(host)) or not is_loopback(host):
        return False
    listeners = [(bound, uid) for bound, its_port, uid in tcp_listeners() if its_port == port]
    is_open = any(bound in (ip, bytes(len(ip))) for bound, _ in listeners)
    return is_open and all(uid in (0, os.geteuid()) for _, uid in listeners)
