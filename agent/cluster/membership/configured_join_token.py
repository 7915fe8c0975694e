"""Tells a newly configured join token from one that was left in the configuration.

A token of an older cluster CA is usually a leftover from before a rotation. A node must not use it, because that CA's
key may have leaked. But servers that were rebuilt from a snapshot have an older CA too, and create new tokens with it.
"""

from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from rostra.agent.settings.table import Config
from rostra.runtime.storage.damaged_files import Damaged, read, write_expendable
from rostra.runtime.tls.identity import is_of_newer_ca
from rostra.runtime.tls.join_token import parse_join_token

FILE_NAME = "tls/join-token.sha256"


def replaces_cluster_ca(data_dir: str, token: str) -> bool:
    """Return whether a node that has a valid certificate must join again with this token. Raises BadRequest."""
    previous = None
    with suppress(Damaged):
        previous = read(Path(data_dir) / FILE_NAME, _parse)
    is_new = previous not in (None, sha256(token.encode()).digest())
    return is_of_newer_ca(data_dir, parse_join_token(token).ca_pem, or_older=is_new)


def remember(config: Config) -> None:
    """Record the token, which may be "", with which a client has started. A server never returns to an older CA."""
    if config.server:
        return
    file = Path(config.data_dir) / FILE_NAME
    with suppress(OSError):
        file.parent.mkdir(mode=0o700, exist_ok=True)
        write_expendable(file, sha256(config.join_token.reveal().encode()).hexdigest().encode(), _parse)


def _parse(data: bytes) -> bytes:
    if len(data) != 64:
        raise ValueError("not a SHA-256 digest")
    return bytes.fromhex(data.decode())
