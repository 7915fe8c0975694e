"""The explanations of a link's failed dials."""

import ssl

from rostra.server.federation.link.handshake import _explain


def test_missing_link_certificate_names_a_starting_server_first() -> None:
    text = _explain(ssl.SSLCertVerificationError(), "dc2")
    assert text.index("still starting") < text.index("If this persists") < text.index("linked again")
