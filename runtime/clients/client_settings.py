"""Choose the address, the ACL token and the TLS files with which a client calls its agent.

The CLI, `rostra connect proxy` and `rostra.connect` all use this module, so flags and environment variables mean the
same to each of them.
"""

from collections.abc import Mapping
from contextlib import ExitStack

from rostra.runtime.parsing.inputs import InputError, clean_secret, read_secret

TYPE_CHECKING = False
if TYPE_CHECKING:
    import ssl

#: Rostra's variables take precedence over Consul's, so that one shell can address both during a migration.
_PREFIXES = ("ROSTRA", "CONSUL")


class Token:
    """A token's secret ("" for the anonymous token), and the file that it was read from, if any."""

    def __init__(self, secret: str, file: str = "", warning: str = "") -> None:
        self.secret = secret
        self.file = file
        #: Which source was chosen, if a file and a value competed. The caller shows it to the user.
        self.warning = warning

    def __repr__(self) -> str:
        return f"Token(***, {self.file!r})"


def address_from(environ: Mapping[str, str]) -> str:
    """Return the agent's address from ROSTRA_HTTP_ADDR or CONSUL_HTTP_ADDR, or "" if neither is set."""
    return next(filter(None, (environ.get(f"{prefix}_HTTP_ADDR", "").strip() for prefix in _PREFIXES)), "")


def choose_token(environ: Mapping[str, str], token: str = "", token_file: str = "", *, flag: str = "-token") -> Token:
    """Return the ACL token from the first source that is set. Raises InputError.

    The order is Consul's: flags come before environment variables. Among both flags and variables, a token file comes
    before a literal token. As in Consul, only the first token file is read. If that file is empty, the next literal
    token applies. `flag` is the name by which error messages refer to the `token` argument.

    A file competes with a literal token if both are flags, or both are variables. Then the result has a warning, and
    the literal token also applies if the file cannot be read. Otherwise such a file is an error, because the caller
    would act as the anonymous token, which revoking the intended token does not stop.
    """
    sources = [(token_file, token, flag)]
    for variable in (f"{prefix}_HTTP_TOKEN" for prefix in _PREFIXES):
        sources.append((environ.get(f"{variable}_FILE", ""), environ.get(variable, ""), variable))
    first_file = ""
    for position, (file, value, source) in enumerate(sources):
        if file and not first_file:
            first_file = file
            rivals = sources[position:] if position else sources[:1]
            chosen = _file_or_value(file, {name: text for _, text, name in rivals if text.strip()})
            if chosen.secret:
                return chosen
        if secret := clean_secret(value, source):
            return Token(secret)
    return Token("", first_file)


def _file_or_value(file: str, values: Mapping[str, str]) -> Token:
    """Choose between a token file and the first of the literal tokens, which are keyed by their flag or variable."""
    if not values:
        return Token(read_token_file(file), file)
    source, value = next(iter(values.items()))
    try:
        secret = read_token_file(file)
    except InputError as error:
        return Token(clean_secret(value, source), warning=f"{error}; using the token of {source}")
    if secret == value.strip():
        return Token(secret, file)
    return Token(secret, file, f"using the token file {file}, and ignoring {source}; give only one of them")


def read_token_file(file: str) -> str:
    """Return the token in a file. Raises InputError."""
    try:
        return read_secret(file)
    except InputError as e:
        raise InputError("", f"cannot read the token file {e.where}: {e.reason[:1].lower()}{e.reason[1:]}") from None


def tls_context(ca_file: str, ca_path: str, cert: str, key: str, *, password: str | None = None) -> ssl.SSLContext:
    """Return a client's context for HTTPS. Raises InputError.

    With `password=None`, OpenSSL asks at the terminal for the password of an encrypted key.
    """
    import ssl

    from rostra.runtime.clients.client_tls import client_context
    from rostra.runtime.clients.key_pairs import load_key_pair
    from rostra.runtime.parsing.pem import pem_path

    with ExitStack() as files:
        try:
            ca = files.enter_context(pem_path(ca_file)) if ca_file else ""
            context = client_context(ca_file=ca, ca_pem=_directory_beside(ca_file, ca_path))
        except ssl.SSLError:
            raise InputError(ca_file or ca_path, "it has no certificates as PEM, DER or PKCS #7") from None
    if cert:
        load_key_pair(context, cert, key or cert, password)
    return context


def _directory_beside(ca_file: str, ca_path: str) -> str:
    """Return the CAs of `ca_path`. Beside a CA file, the directory need not have any."""
    from rostra.runtime.parsing.pem import read_ca_directory

    try:
        return read_ca_directory(ca_path) if ca_path else ""
    except InputError:
        if ca_file:
            return ""
        raise
