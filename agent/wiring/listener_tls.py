"""The TLS context of the HTTPS port or the gRPC port, which is rebuilt when the configuration is reloaded."""

import ssl
from contextlib import suppress
from functools import partial

from rostra.agent.config import Config
from rostra.agent.config.tls import Listener
from rostra.agent.wiring.auto_encrypt import AutoEncrypt
from rostra.runtime.observability import log as logging
from rostra.runtime.parsing import inputs
from rostra.runtime.tls.contexts import Identity
from rostra.runtime.tls.https import HttpsContext, min_tls_version, own_https_context
from rostra.wire.errors import BadRequest

log = logging.get("agent")


class ListenerTls:
    """The reloadable TLS context of one listener.

    Without `cert_file`, the listener serves the auto_encrypt certificate from `automatic` if one has been issued, and
    otherwise the node certificate from `identity`. `identity` is None in development mode. The constructor raises
    BadRequest if a file became unusable after the configuration was read.
    """

    def __init__(
        self, listener: Listener, config: Config, identity: Identity | None, automatic: AutoEncrypt | None = None
    ) -> None:
        self._listener = listener
        self._identity = identity
        self._automatic = automatic
        self._config = config
        if automatic is not None:
            automatic.is_needed.set()
            automatic.on_change.append(lambda: self.follow(self._config))
        try:
            self.context = HttpsContext(self._made_of(config))
        except ValueError as e:
            raise BadRequest(f"cannot serve {listener.label}: {e}") from None

    def follow(self, config: Config) -> None:
        """Apply this configuration to new connections."""
        self._config = config
        try:
            self.context.follow(self._made_of(config))
        except ValueError as e:  # a file has changed since the configuration was read
            log.err("keeping the previous TLS settings", port=self._listener.label, reason=str(e))

    def _made_of(self, config: Config) -> ssl.SSLContext:
        files = self._listener.files(partial(getattr, config))
        oldest = min_tls_version(getattr(config, self._listener.min_version))
        if files.cert:
            return files.context(None, oldest)
        if self._identity is None:
            raise ValueError("it needs cert_file and key_file")
        if self._automatic is not None and self._automatic.pem:
            context = files.without_certificate(
                oldest, (files.verify and files.anchors()) or self._identity.anchors_pem
            )
            with suppress(ssl.SSLError, UnicodeError), inputs.in_memory(self._automatic.pem) as path:  # a damaged file
                context.load_cert_chain(path, password="")
                return context
        return own_https_context(self._identity, verify=files.verify, oldest=oldest, files=files)
