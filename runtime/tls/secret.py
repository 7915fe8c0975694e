"""Generates, parses, validates and locates the cluster secret (`encrypt`).

A node uses the secret only to prove that it may join the cluster and get a certificate. `rostra keygen` prints a new
secret.
"""

import base64
import binascii
import functools
import ipaddress
import itertools
import os
import stat
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from rostra.runtime.observability import log as _log
from rostra.runtime.storage.files import write_once
from rostra.wire.errors import BadRequest, Internal
from rostra.wire.values.address import split_optional_port

log = _log.get("identity")

SECRET_BYTES = (16, 24, 32)
#: The current secret, and a second one during a rotation.
SECRETS_MAX = 2


class Secret:
    """The bytes of a cluster secret. Prints as `***`."""

    __slots__ = ("value",)

    def __init__(self, value: bytes) -> None:
        self.value = value

    def __repr__(self) -> str:
        return "***"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and other.value == self.value

    def __hash__(self) -> int:
        return hash(self.value)


def generate_secret() -> str:
    """Return a new cluster secret, as `rostra keygen` prints it: 32 random bytes in base64."""
    return base64.b64encode(os.urandom(32)).decode()


def parse_secret(text: str) -> Secret:
    """Parse one value of `encrypt`. Raises BadRequest for a value that looks chosen by a person."""
    text = text.strip()
    try:
        raw = base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        raise BadRequest(f"encrypt: not base64; {_HOW_TO}") from None
    if len(raw) not in SECRET_BYTES:
        raise BadRequest(f"encrypt: {len(raw)} bytes, but must be 16, 24 or 32; {_HOW_TO}")
    if _is_thought_up(text, raw):
        raise BadRequest(f"encrypt: looks like text or a pattern, not like random bytes; {_HOW_TO}")
    return Secret(raw)


def parse_secrets(encrypt: str | Sequence[str] | None) -> tuple[Secret, ...]:
    """Parse the cluster secrets in the `encrypt` setting. There may be two during a rotation, and the first is then
    used.
    """
    texts = [encrypt] if isinstance(encrypt, str) else list(encrypt or ())
    secrets = tuple(dict.fromkeys(parse_secret(t) for t in texts if t.strip()))
    if len(secrets) > SECRETS_MAX:
        raise BadRequest(f"encrypt: {len(secrets)} secrets, at most {SECRETS_MAX} are accepted (the old and the new)")
    return secrets


_HOW_TO = "make one with `rostra keygen`"


@functools.cache
def _warn_guessable() -> None:
    log.warn("encrypt looks like text or a pattern, not like random bytes: anybody who guesses it may enrol")


def _is_guessable(raw: bytes) -> bool:
    """Return whether the bytes are all printable or barely vary. Fewer than one in a million random secrets match."""
    return len(set(raw)) * 2 <= len(raw) or all(0x20 <= b < 0x7F for b in raw)


def _is_thought_up(text: str, raw: bytes) -> bool:
    """Return whether a secret looks like a passphrase or a sequence. Fewer than one in a million random secrets do."""
    if len(set(raw)) * 4 <= len(raw):
        return True
    steps = len({(b - a) % 256 for a, b in itertools.pairwise(raw)})
    if steps == 1 or (steps == 2 and not raw.isascii()):  # 00 01 02 03 …
        return True
    if all(0x20 <= b < 0x7F or b in b"\r\n\t" for b in raw) and b" " in raw:  # base64 of a passphrase
        return True
    # A passphrase of 32 letters or digits is by chance valid base64 (24 bytes, no padding).
    return not text.endswith("=") and (text == text.lower() or text == text.upper())


def local_secret_path(env: Mapping[str, str] = os.environ) -> Path:
    """Return the path of this user's secret for clusters on loopback."""
    state = env.get("XDG_STATE_HOME", "")
    if not state.startswith("/"):  # the specification: a relative one is to be ignored
        home = env.get("HOME") or os.path.expanduser("~")
        state = os.path.join(home, ".local", "state")
    return Path(state) / "rostra" / "local.key"


def local_secret(path: Path) -> Secret:
    """Read or create the random secret in `path`. Raises BadRequest if other users could have read or written it."""
    for _ in range(3):
        try:
            with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC), encoding="ascii") as file:
                about = os.fstat(file.fileno())
                if not stat.S_ISREG(about.st_mode) or about.st_uid != os.geteuid() or about.st_mode & 0o077:
                    raise BadRequest(f"{path}: must be a file of this user with mode 0600; remove it to get a new one")
                text = file.read()
            with suppress(BadRequest):
                return parse_secret(text)
            raise ValueError("not a secret")
        except FileNotFoundError:
            try:
                write_once(path, (generate_secret() + "\n").encode())
            except OSError as e:
                raise BadRequest(
                    f"{path}: cannot create this user's key for loopback clusters: {e.strerror}; set `encrypt`,"
                    f" or XDG_STATE_HOME to a directory of user {os.geteuid()}"
                ) from None
        except ValueError:
            raise BadRequest(f"{path}: damaged; remove it to get a new one") from None
        except OSError as e:
            raise BadRequest(f"{path}: {e.strerror}") from None
    raise Internal(f"{path}: was removed right after it was created")


def resolve_secrets(encrypt: str | Sequence[str] | None, addresses: Sequence[str]) -> tuple[Secret, ...]:
    """Return the cluster secrets with which this node enrols.

    If `encrypt` is set, its secrets are returned. Otherwise every address that the node binds, advertises or joins
    (`addresses`) must be loopback, or BadRequest is raised. The secret then comes from this user's key file
    (`local_secret_path`).
    """
    if secrets := parse_secrets(encrypt):
        if any(_is_guessable(s.value) for s in secrets):
            # Clusters that come from Consul may have such a key, and it works there: a warning, not a refusal.
            _warn_guessable()
        return secrets
    require_loopback(addresses)
    return (local_secret(local_secret_path()),)


def require_loopback(addresses: Sequence[str]) -> None:
    """Raise BadRequest unless a node without a cluster secret may use these addresses."""
    for address in addresses:
        if not is_loopback(address):
            raise BadRequest(
                f"no cluster secret, and {address} can be reached from other machines: run `rostra keygen` once"
                " and set the result as `encrypt` on every node"
            )


def is_loopback(address: str) -> bool:
    """Return whether a host, `host:port` or `[v6]:port` is loopback. `localhost` and Unix socket paths also count."""
    host, _ = split_optional_port(address.strip())
    if host == "localhost" or host.startswith("/"):
        return True
    try:
        ip = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    mapped = getattr(ip, "ipv4_mapped", None)
    return (mapped or ip).is_loopback
