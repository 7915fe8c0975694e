"""Removes tokens from the records of access logs."""

import re

from rostra.mesh.fields import Json

_REDACTED = "REDACTED"
#: The keys of further headers are their operators, such as `REQ(REFERER)`.
_OF_CLIENT = frozenset(("path", "authority", "request_id", "user_agent", "x_forwarded_for"))
#: The parameters of OAuth and OpenID Connect, such as `access_token`, whose values need not be JWTs.
_PARAMETER = re.compile(r"([?&;#][\w-]{0,32}token(?:_hint)?=)[^&\s]+", re.IGNORECASE)
#: A JSON object in base64url, and the rest of a JWT, which Envoy may have cut off. With an optional rest, no text is
#: scanned twice.
_JWT = re.compile(r"e(?:y[AJ]|w[o0k])[\w-]{15,}((?:\.|%2[eE])e[\w.%=-]*)?")


def without_tokens(record: Json) -> Json:
    """Return a copy of a record without tokens in the fields that a client chooses.

    A caller's proxy does not know where the destination expects its tokens, so they are recognized by their form.
    """
    chosen = (key for key in record if key in _OF_CLIENT or "(" in key)
    return record | {key: _redacted(record[key]) for key in chosen if isinstance(record[key], str)}


def _redacted(text: str) -> str:
    text = _PARAMETER.sub(lambda found: found[1] + _REDACTED, text)
    return _JWT.sub(lambda found: _REDACTED if found[1] else found[0], text)
