"""Read secrets that the configuration takes from a file or an environment variable.

The operator writes a block, `{ file = "PATH" }` or `{ env = "NAME" }`, instead of the secret string. Such a block was
never a valid value, so existing configurations keep their meaning, which a special string prefix could not guarantee.
Error messages never contain the secret.
"""

import os
import stat
from typing import Any

from rostra.agent.config.problems import BAD, LoadState
from rostra.agent.settings.writers import acting_as
from rostra.runtime.parsing import inputs
from rostra.wire.values.shell import shell_words

#: The keys in `connect.ca_config` and `config_entries.bootstrap` that hold credentials, without case and underscores.
_IN_BLOCKS = ("token", "privatekey", "roleid", "secretid", "jwt", "password")
#: In configuration entries, the maps with these names have users' own keys.
_FREE_MAPS = ("meta", "config", "arguments")
_WHY_NOT_AS_ROOT = (
    ", because a user other than root can change this configuration: run this command as the agent's user,"
    " or let only root write the file and its directories"
)


def is_reference(value: object) -> bool:
    """Return whether a value is a block, or a list of one block, and so may refer to a secret."""
    return isinstance(value, dict) or (isinstance(value, list) and len(value) == 1 and isinstance(value[0], dict))


def resolve(found: LoadState, value: Any, where: str, key: str, *, is_pem: bool = False) -> object:
    """Return the secret that a `{ file = ... }` or `{ env = ... }` block refers to, or any other value unchanged.

    If the secret cannot be read, report the problem to `found` and return BAD.
    """
    if not is_reference(value):
        return value
    block = value[0] if isinstance(value, list) else value
    source, name = next(iter(block.items()), ("", ""))
    try:
        if len(block) != 1 or source not in ("file", "env") or not isinstance(name, str) or not name or "\0" in name:
            raise ValueError('must be a string, { file = "PATH" } or { env = "NAME" }')
        if source == "file":
            with acting_as(found.writer):
                return _from_file(found, os.path.abspath(name), where, key, is_pem)
        if found.writer:
            raise ValueError(f"{name} is not read from root's environment{_WHY_NOT_AS_ROOT}")
        text = os.environ.get(name, "")
        if not (secret := text.strip() if is_pem else inputs.clean_secret(text, f"${name}")):
            raise ValueError(f"the environment variable {name} is {'empty' if name in os.environ else 'not set'}")
        return secret
    except OSError as e:
        why = _WHY_NOT_AS_ROOT if found.writer and isinstance(e, PermissionError) else ""
        found.problem(where, key, f"cannot read {name}: {e.strerror}{why}")
    except (ValueError, inputs.InputError) as e:
        found.problem(where, key, str(e))
    return BAD


def _from_file(found: LoadState, path: str, where: str, key: str, is_pem: bool) -> str:
    found.watch(path)
    mode = os.stat(path).st_mode
    if not stat.S_ISREG(mode):
        raise ValueError(f"{path} is not a regular file")
    if mode & stat.S_IWOTH:
        raise ValueError(f"every user of this host can change {path}: chmod o-w")
    os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))  # raises PermissionError, which `resolve` explains
    from rostra.runtime.parsing.pem import read_pem

    secret = read_pem(path) if is_pem else inputs.read_secret(path)
    if not secret.strip():  # it must not turn into "no secret" while a tool rewrites the file
        raise ValueError(f"{path} is empty")
    if mode & stat.S_IROTH:
        found.concern(
            where, key, f"every user of this host may be able to read the secret: chmod o-r {shell_words(path)}"
        )
    return secret


def resolve_headers(found: LoadState, headers: object, where: str, key: str) -> object:
    """Resolve the values of a check's or a watch handler's `header`."""
    if not isinstance(headers, dict):
        return headers
    resolved = {
        name: [resolve(found, one, where, f"{key}.{name}") for one in (each if isinstance(each, list) else [each])]
        for name, each in headers.items()
        if isinstance(each, list | dict) and each
    }
    return BAD if any(BAD in each for each in resolved.values()) else headers | resolved


def resolve_blocks(found: LoadState, blocks: object, where: str, key: str) -> object:
    """Resolve the credentials at any depth of `connect.ca_config` or `config_entries.bootstrap`."""

    def walk(value: object, path: str) -> object:
        if isinstance(value, list):
            return [walk(one, path) for one in value]
        if not isinstance(value, dict):
            return value
        return {name: field(name.replace("_", "").lower(), one, f"{path}.{name}") for name, one in value.items()}

    def field(name: str, value: Any, path: str) -> object:
        block: Any = {}
        if is_reference(value):
            block = value[0] if isinstance(value, list) else value
        if name in _IN_BLOCKS and ("file" in block or "env" in block):
            return resolve(found, value, where, path, is_pem=name == "privatekey")
        return value if name in _FREE_MAPS else walk(value, path)

    before = len(found.problems)
    resolved = walk(blocks, key)
    return resolved if len(found.problems) == before else BAD
