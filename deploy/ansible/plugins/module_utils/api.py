"""A client of the agent's HTTP API, for modules and plugins."""

from __future__ import annotations

import errno
import ipaddress
import json
import os
import ssl
import time
import urllib.error
import uuid
from contextlib import contextmanager, suppress
from functools import cached_property
from http.client import HTTPException
from socket import inet_aton
from urllib.parse import quote, urlencode, urlsplit

from ansible.module_utils.urls import Request, make_context

ANSWER_S = 30
#: How long a module waits for a starting agent or for a leader election.
READY_S = 30
#: The first that is set wins.
TOKEN_VARIABLES = ("ROSTRA_HTTP_TOKEN_FILE", "ROSTRA_HTTP_TOKEN", "CONSUL_HTTP_TOKEN_FILE", "CONSUL_HTTP_TOKEN")
SECRET_CHARS_MAX = 64 << 10
_ONLY_ONE_WORD = "it should hold a token and nothing else"
#: ssl.VERIFY_X509_PARTIAL_CHAIN, which has no name before Python 3.10.
_PARTIAL_CHAIN = 0x80000

ARGUMENTS = {
    "address": {"type": "str", "default": "http://127.0.0.1:8500"},
    "token": {"type": "str", "no_log": True},
    "token_file": {"type": "path", "no_log": False},
    "ca_file": {"type": "path"},
}
#: Links of roles and tokens: module option -> the API's field, and the field of the name inside it.
LINKS = {
    "policies": ("Policies", "Name"),
    "roles": ("Roles", "Name"),
    "service_identities": ("ServiceIdentities", "ServiceName"),
    "node_identities": ("NodeIdentities", "NodeName"),
}
PRESENT_OR_ABSENT = {"type": "str", "choices": ["present", "absent"], "default": "present"}

#: Error text of an agent or server -> advice for the user.
_ADVICE = {
    "ACL support disabled": "set acl.enabled in the configuration of servers and agents",
    "ACL not found": "the cluster does not know this token: see token and token_file",
    "Permission denied": "set token or token_file to a token with that permission",
    "No such ACL": "create it first",
    "Connection refused": "start the agent, or set address to another agent",
    "CERTIFICATE_VERIFY_FAILED": "set ca_file to the CA of the agent's certificate",
}


class Refused(Exception):
    """A failed API request. `status` is the HTTP status, or 0 if there was no response."""

    def __init__(self, status, message):
        super().__init__(message)
        self.status = status


class Api:
    """A client of one agent. `token` overrides the token file. Raises OSError if the file cannot be read."""

    def __init__(self, address, token=None, token_file=None, ca_file=None, ready_s=READY_S):
        self.address = (address if "://" in address else "http://" + address).rstrip("/")
        self.token = clean_secret(token or "", "token")
        self.ready_s = ready_s
        self._ca_file = ca_file
        if not self.token and token_file:
            self.token = read_secret(token_file)

    @cached_property
    def _context(self):
        """The TLS context. Loading the system's CAs costs ten times as much as a request."""
        return _tls_context(self._ca_file)

    def ask(self, method, path, body=None, query=None, as_who=None):
        """Send a request and return the response, or None if a GET finds nothing. Raises Refused.

        Bytes are sent unchanged, and other bodies as JSON. `as_who` overrides the token; "" sends none. Retries while
        there is no leader or the agent does not listen yet.
        """
        headers = {"X-Consul-Token": self.token if as_who is None else as_who}
        socket = self.address.removeprefix("unix://") if self.address.startswith("unix://") else None
        url = ("http://agent" if socket else self.address) + "/v1/" + "/".join(quote(part, safe="") for part in path)
        if query:
            url += "?" + urlencode(query)
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        deadline = time.monotonic() + self.ready_s
        while True:
            try:
                how = {
                    "headers": headers,
                    "timeout": ANSWER_S,
                    "context": self._context,
                    "unix_socket": socket,
                    "use_proxy": not socket and not _is_this_host(url),
                }
                with Request().open(method, url, data, **how) as answer:
                    if answer.headers["X-Rostra-Synced"] == "false":
                        why = answer.headers["X-Rostra-Sync-Error"]
                        raise Refused(200, f"not in the catalog yet; the agent keeps retrying: {why}")
                    return json.loads(answer.read() or b"null")
            except (OSError, HTTPException, ValueError) as e:  # HTTPError and URLError are OSErrors
                is_early, refused = _refusal(e)
                if refused.status == 404 and method == "GET":
                    return None
                if not is_early or time.monotonic() > deadline:
                    raise refused from None
            time.sleep(0.2)


def _is_this_host(url: str) -> bool:
    """Return whether a URL names this host. A proxy would get the token, and could not reach the agent."""
    host = (urlsplit(url).hostname or "").rstrip(".")
    with suppress(OSError):
        host = str(ipaddress.ip_address(inet_aton(host)))  # short forms, such as 127.1
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host.rpartition(".")[2] == "localhost"
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_unspecified


def _tls_context(ca_file):
    """Verify certificates as the rostra command does, whichever Python runs the module.

    The collection cannot import rostra, so this repeats the two flags of runtime/clients/client_tls.py.
    """
    context = make_context(cafile=ca_file)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= _PARTIAL_CHAIN
    return context


def _refusal(error):
    """Return whether the failed request is worth retrying, and its error message."""
    if isinstance(error, urllib.error.HTTPError):
        said = error.read().decode(errors="replace").strip()
        return "No cluster leader" in said, Refused(error.code, said or str(error))
    reason = getattr(error, "reason", error)
    is_early = isinstance(reason, ConnectionRefusedError) or "Invalid Socket File" in str(reason)
    return is_early, Refused(0, getattr(reason, "strerror", None) or str(reason))


def explained(error):
    """Return the error's message with advice on how to fix it."""
    said = " ".join(str(error).split())
    return "; ".join([said, *(advice for known, advice in _ADVICE.items() if known in said)][:2])


@contextmanager
def asking_with(option, about, error, ready_s=0, environ=None, warn=lambda text: None):
    """Provide an Api configured by `option(name)`. A failed request raises `error` with the cause and advice.

    If no option names a token, it comes from `environ`, by default the process's environment. `warn` is told
    which source applies if that has both a token and a token file.
    """
    environ = os.environ if environ is None else environ
    address, token, token_file, ca_file = map(option, ("address", "token", "token_file", "ca_file"))
    try:
        yield Api(address, token if token or token_file else token_in(environ, warn), token_file, ca_file, ready_s)
    except Refused as e:
        raise error(f"{about}, at {address}: {explained(e)}") from None
    except OSError as e:
        raise error(f"{about}: {e.filename or ca_file}: {e.strerror or e}") from None


class _Told(Exception):
    pass


@contextmanager
def asking(module, about):
    """Provide an Api configured by the module's arguments. A failed request fails the module."""
    try:
        with asking_with(module.params.get, about, _Told, READY_S, environ={}) as api:
            yield api
    except _Told as e:
        module.fail_json(msg=str(e))


def accessor_of(api, secret):
    """Return the AccessorID of the token with this secret, or None if there is none."""
    try:
        return api.ask("GET", ["acl", "token", "self"], as_who=secret)["AccessorID"]
    except Refused as e:
        if e.status != 403:
            raise
        return None


def differing(before, after):
    """Return the names of the objects that differ."""
    return [name for name in {**before, **after} if before.get(name) != after.get(name)]


def settle(module, before, after, write, result=None):
    """Call `write(name, wanted)` for each object that differs between `before` and `after`, and exit the module.

    `wanted` is None for an object to delete. `write` may add to `result`. In check mode nothing is written.
    """
    if not module.check_mode:
        for name in differing(before, after):
            write(name, after.get(name))
    finish(module, before, after, result)


def finish(module, before, after, result=None):
    """Exit the module with the names and the diff of the objects that differ."""
    names = differing(before, after)
    changes = {
        when: {name: all_[name] for name in names if name in all_}
        for when, all_ in (("before", before), ("after", after))
    }
    outcome = {"changed": bool(names), "names": names, "diff": changes, **(result or {})}
    module.exit_json(**outcome)


def shown(found):
    """Return a role or token in the form that `settle` compares: its description and the names of its links."""
    links = {option: sorted(one[name] for one in found.get(field) or ()) for option, (field, name) in LINKS.items()}
    return {"description": found["Description"], **{option: names for option, names in links.items() if names}}


def asked(now, given):
    """Return the requested role or token. Options that are not set keep their value from `now`."""
    new = {name: given[name] for name in ("description", *LINKS) if given.get(name) is not None}
    new.update({option: sorted(set(names)) for option, names in new.items() if option in LINKS})
    both = {"description": "", **(now or {}), **new}
    return {name: value for name, value in both.items() if value or name == "description"}


def written_links(found, wanted):
    """Return links in the API's format. Existing links are kept unchanged, with their datacenters."""
    body = {}
    for option, (field, name) in LINKS.items():
        there = {one[name]: one for one in found.get(field) or ()}
        if option in wanted or there:  # a role has no roles
            body[field] = [there.get(one, {name: one}) for one in wanted.get(option, ())]
    return body


def text_of(value):
    """Return a value as text for a key or policy: strings unchanged, and anything else as JSON."""
    return value if isinstance(value, str) else json.dumps(value, sort_keys=True)


def read_secret(path, may_be_empty=False):
    """Return the token in a file, in any encoding that `rostra` reads. Raises OSError, which never shows the content.

    Modules run on hosts that cannot import Rostra, so this repeats what `runtime/parsing/inputs.py` does for a token.
    """
    with open(path, "rb") as file:
        data = file.read(4 * SECRET_CHARS_MAX + 8)
    try:
        secret = clean_secret(data.decode(json.detect_encoding(data)), path)
    except UnicodeDecodeError:
        raise OSError(errno.EINVAL, "not UTF-8 text; save it as UTF-8", path) from None
    if " " in secret or not (secret or may_be_empty):
        raise OSError(errno.EINVAL, _ONLY_ONE_WORD, path)
    return secret


def clean_secret(text, source):
    """Return a token without the white space around it. Raises OSError, which never shows the token."""
    secret = text.strip().removeprefix("\ufeff").strip()
    if not secret.isprintable() or len(secret) > SECRET_CHARS_MAX:
        raise OSError(errno.EINVAL, _ONLY_ONE_WORD, source)
    return secret


def token_in(environ, warn=lambda text: None):
    """Return the token that the environment names, or "". The order is that of the `rostra` command. Raises OSError."""
    has_read_file = False
    for variable in TOKEN_VARIABLES:
        value = environ.get(variable, "")
        if not variable.endswith("_FILE"):
            secret = clean_secret(value, variable)
        elif value and not has_read_file:
            secret = _token_of_file(os.path.expanduser(value), environ, warn)
            has_read_file = True
        else:
            continue
        if secret:
            return secret
    return ""


def _token_of_file(path, environ, warn):
    """Return the token in a file, or "" if the file cannot be read and a variable has a token. Raises OSError."""
    rivals = [name for name in TOKEN_VARIABLES if not name.endswith("_FILE") and environ.get(name, "").strip()]
    try:
        secret = read_secret(path, may_be_empty=True)
    except OSError as e:
        if not rivals:
            raise
        warn(f"cannot read the token file {path}: {e.strerror}; using the token of {rivals[0]}")
        return ""
    if secret and rivals and secret != environ[rivals[0]].strip():
        warn(f"using the token file {path}, and ignoring {rivals[0]}; give only one of them")
    return secret


def cli_environment(token):
    """Return the variables with which the `rostra` command uses this token, and none from the host's environment."""
    return {**dict.fromkeys(TOKEN_VARIABLES, ""), "ROSTRA_HTTP_TOKEN": token}


def new_secret(path):
    """Create a token secret in a file that only its owner can read, before it is used, so that it cannot be lost."""
    os.makedirs(os.path.dirname(path) or ".", mode=0o700, exist_ok=True)
    secret = str(uuid.uuid4())
    partial = path + ".new"
    with os.fdopen(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w") as file:
        file.write(secret + "\n")
        file.flush()
        os.fsync(file.fileno())
    os.replace(partial, path)
    return secret
