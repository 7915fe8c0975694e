"""Builds the request with which a server logs in to Vault, from the `AuthMethod` of the CA's configuration.

`AuthMethod.Params` holds the fields of the login request, or the paths of files on each server that contain them. The
parameter names are Consul's. A file is read at each login, so another program can rotate the credential. Because the
content is sent to Vault's `Address`, a file is refused unless it looks like the expected credential. See also
`secret_files.py`.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple, NotRequired, TypedDict
from urllib.parse import quote

from rostra.runtime.parsing.inputs import InputError, read_text
from rostra.server.ca.secret_files import within_token_dirs
from rostra.wire.errors import BadRequest

CREDENTIAL_CHARS_MAX = 16 << 10
_ID = re.compile(r'[^\s"]+')  # a custom ID may be any word, but a key file or a JSON file is not one
_JWT = re.compile(r"ey[\w-]+\.[\w-]+\.[\w-]+", re.ASCII)


class AuthMethod(TypedDict):
    """The stored `AuthMethod` of a configuration. Its `Params` are stored separately, as a secret."""

    Type: str
    MountPath: NotRequired[str]


class _File(NamedTuple):
    """A field of the Vault login request that can be read from a file. `param` is the key in `Params` for the file's
    path.
    """

    field: str
    param: str
    form: re.Pattern[str]
    default: str = ""


class _Method(NamedTuple):
    required: tuple[str, ...] = ()
    files: tuple[_File, ...] = ()


_BY_PASSWORD = _Method(("username", "password"))
METHODS = {
    "approle": _Method(
        ("role_id",), (_File("role_id", "role_id_file_path", _ID), _File("secret_id", "secret_id_file_path", _ID))
    ),
    "jwt": _Method(("jwt",), (_File("jwt", "path", _JWT),)),
    "kubernetes": _Method(
        ("role", "jwt"), (_File("jwt", "token_path", _JWT, "/var/run/secrets/kubernetes.io/serviceaccount/token"),)
    ),
    "cert": _Method(),
    "github": _Method(("token",)),
    **dict.fromkeys(("userpass", "ldap", "okta", "radius"), _BY_PASSWORD),
}


def params_problems(kind: str, params: Mapping[str, object]) -> Iterator[str]:
    """Yield what is missing or malformed in an auth method's `Params`. The messages never quote a value, which may be
    secret.
    """
    method = METHODS[kind]
    files = credential_files(kind, params)
    for name, value in params.items():
        if type(value) not in (str, int, bool) or len(str(value)) > CREDENTIAL_CHARS_MAX:
            yield f"AuthMethod.Params.{name[:64]} must be a text of at most {CREDENTIAL_CHARS_MAX} characters"
    for field in method.required:
        if not params.get(field) and field not in (one.field for one in files):
            names = [field, *(one.param for one in method.files if one.field == field)]
            yield f"the auth method {kind} needs {' or '.join(names)} in AuthMethod.Params"


def credential_files(kind: str, params: Mapping[str, object]) -> dict[_File, str]:
    """Return the paths of the credential files that a Vault login reads.

    A file is omitted if `params` already contains the value that the file would provide.
    """
    paths = {one: params.get(one.param) or one.default for one in METHODS[kind].files if not params.get(one.field)}
    return {one: str(path) for one, path in paths.items() if path}


def login_request(
    auth_method: AuthMethod, params: Mapping[str, object], token_dirs: Sequence[str]
) -> tuple[str, dict[str, object]]:
    """Return the path and the body of the login. Blocks, and raises BadRequest."""
    kind = auth_method["Type"]
    path = f"auth/{quote(auth_method.get('MountPath', kind).strip('/').removeprefix('auth/'))}/login"
    body = {name: value for name, value in params.items() if name not in (one.param for one in METHODS[kind].files)}
    for file, name in credential_files(kind, params).items():
        if credential := _read(file, name, token_dirs):
            body[file.field] = credential
    if METHODS[kind] is _BY_PASSWORD:
        path += "/" + quote(str(body.pop("username")), safe="")
    return path, body


def _read(file: _File, name: str, token_dirs: Sequence[str]) -> str:
    where = f"AuthMethod.Params.{file.param}"
    try:
        path = within_token_dirs(where, name, token_dirs)
        text = read_text(str(path), CREDENTIAL_CHARS_MAX).strip() if path.is_file() else None
    except OSError, ValueError, InputError:
        text = None
    if text is None or (text and not file.form.fullmatch(text)):
        raise BadRequest(f"{where}: this server cannot read {name}, or the file has more than a {file.field}")
    return text
