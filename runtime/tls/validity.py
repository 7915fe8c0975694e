"""Chooses which certificate to serve when the one that the servers have just issued is not valid on this host."""

from typing import NamedTuple, Protocol

from rostra.runtime.clocks.timestamps import show_time

CLOCK_REMEDY = (
    "Compare `date -u` on this host and on the servers, correct the wrong clock, and see `rostra connect ca status`."
    " The agent then replaces the certificate by itself."
)


class Validity(NamedTuple):
    """The period in which peers accept a certificate, in seconds since 1970."""

    begin_s: float
    end_s: float

    def problem(self, now_s: float) -> str:
        """Return why the certificate is not valid, as the predicate of a sentence, or "" if it is valid."""
        if now_s < self.begin_s:
            return f"is not valid until {show_time(self.begin_s)}"
        return f"expired at {show_time(self.end_s)}" if now_s >= self.end_s else ""


def validity_of(chain_pem: str) -> Validity:
    """Return the period in which both a leaf and its issuer, which follows it, are valid. Raises ValueError."""
    from cryptography import x509

    chain = x509.load_pem_x509_certificates(chain_pem.encode())[:2]
    begin_s = max(one.not_valid_before_utc.timestamp() for one in chain)
    return Validity(begin_s, min(one.not_valid_after_utc.timestamp() for one in chain))


class _Certificate(Protocol):
    @property
    def validity(self) -> Validity: ...


class Renewal[C: _Certificate]:
    """The attempts to replace one certificate.

    If this host's clock is behind, every new certificate is from the future. The one that becomes valid first is
    therefore remembered, or the attempts would never end.
    """

    def __init__(self) -> None:
        self._soonest: C | None = None

    def choose(self, current: C | None, issued: C, now_s: float) -> tuple[C, str]:
        """Return the certificate to serve, and the problem that calls for another attempt, or ""."""
        soonest = self._soonest
        if soonest is not None and max(now_s, soonest.validity.begin_s) < issued.validity.begin_s:
            issued = soonest
        self._soonest = issued if now_s < issued.validity.begin_s else None
        problem = issued.validity.problem(now_s)
        if problem and current is not None and not current.validity.problem(now_s):
            return current, problem
        return issued, problem
