"""Prerequisites and certificate files for tests of `rostra doctor`."""

import datetime
import os
import subprocess
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


def why_not() -> str:
    """Return the prerequisite that this machine lacks, or ""."""
    if os.geteuid():
        return "needs root"
    can = subprocess.run(["unshare", "-m", "mount", "-t", "tmpfs", "x", "/mnt"], capture_output=True, check=False)
    return can.stderr.decode().strip()


def write_certificate(path: Path, days: tuple[int, int], key: ec.EllipticCurvePrivateKey | None = None) -> None:
    """path.pem and, where it is a new one, path.key. `days`: from when to when, from now."""
    own = key or ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "c1")])
    begin, end = (datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=day) for day in days)
    about = x509.CertificateBuilder().subject_name(name).issuer_name(name).serial_number(1).public_key(own.public_key())
    made = about.not_valid_before(begin).not_valid_after(end).sign(own, hashes.SHA256())
    path.with_suffix(".pem").write_bytes(made.public_bytes(serialization.Encoding.PEM))
    if key is None:
        form = (serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        path.with_suffix(".key").touch(mode=0o600)
        path.with_suffix(".key").write_bytes(own.private_bytes(*form))
