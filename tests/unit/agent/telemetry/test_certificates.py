"""The severity of a certificate's expiry."""

from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from rostra.agent.settings.table import Config
from rostra.agent.telemetry.certificates import Held, report

DAY_S = 86400


@pytest.mark.parametrize(
    ("life_days", "left_days", "renews_itself", "failures", "severity"),
    [
        (90, 31, False, 0, "INFO"),
        (90, 29, False, 0, "WARNING"),
        (90, -1, False, 0, "CRITICAL"),
        (3, 1, True, 0, "INFO"),
        (3, 1, True, 2, "WARNING"),
        (3, 0.2, True, 2, "CRITICAL"),
    ],
)
def test_day_thresholds_apply_only_without_automatic_renewal(
    tmp_path, life_days, left_days, renews_itself, failures, severity
):
    key = Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string("CN=a")
    begins, ends = (datetime.fromtimestamp(days * DAY_S, UTC) for days in (0, life_days))
    made = x509.CertificateBuilder(name, name, key.public_key(), 1, begins, ends).sign(key, None)
    (tmp_path / "a").write_bytes(made.public_bytes(Encoding.PEM))
    held = [Held("agent", "", file, renews_itself, "", str(tmp_path / file), failures) for file in ("a", "missing")]
    summary = report(held, Config(), (life_days - left_days) * DAY_S)["summary"]
    assert summary["by_severity"] == {severity: 1}
    assert summary["total_with_failures"] == bool(failures)
