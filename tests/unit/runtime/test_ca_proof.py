"""The proof of holding a certificate of the operator's CA."""

from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID

from rostra.runtime.tls.ca_proof import HELLO_FIELD, proof_fields, proof_problem

NOW = datetime(2027, 1, 1, tzinfo=UTC)
PEM = serialization.Encoding.PEM
IS_CA = x509.BasicConstraints(True, None)


def issued(name, issuer=None, extension=None, *, key=None, days=1):
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    builder = x509.CertificateBuilder(
        issuer[0].subject if issuer else subject,
        subject,
        key.public_key(),
        1,
        NOW - timedelta(9),
        NOW + timedelta(days),
    )
    if extension:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(issuer[1] if issuer else key, hashes.SHA256()), key


ROOT = issued("root", None, IS_CA)


def problem(tmp_path, *chain, key=None, signed_for="node"):
    (tmp_path / "cert").write_bytes(b"".join(certificate.public_bytes(PEM) for certificate, _ in chain))
    private = (key or chain[0][1]).private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (tmp_path / "key").write_bytes(private)
    fields = proof_fields(str(tmp_path / "cert"), str(tmp_path / "key"), signed_for)
    return proof_problem(fields[HELLO_FIELD], "node", ROOT[0].public_bytes(PEM).decode(), NOW)


@pytest.mark.parametrize(
    "new_key", [lambda: None, lambda: rsa.generate_private_key(65537, 2048), ed25519.Ed25519PrivateKey.generate]
)
def test_certificate_of_the_ca_or_of_its_intermediate_is_accepted(tmp_path, new_key):
    key = new_key()
    intermediate = issued("intermediate", ROOT, IS_CA)
    assert problem(tmp_path, issued("leaf", ROOT, key=key)) == ""
    assert problem(tmp_path, issued("leaf", intermediate, key=key), intermediate) == ""


def test_other_certificates_are_refused_with_the_reason(tmp_path):
    leaf = issued("leaf", ROOT)
    for_servers = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
    assert "another CA" in problem(tmp_path, issued("leaf", issued("root", None, IS_CA)))
    assert "another CA" in problem(tmp_path, issued("below a leaf", leaf), leaf)
    assert "another CA" in problem(tmp_path, issued("unrelated"), issued("intermediate", ROOT, IS_CA))
    assert "another CA" in problem(tmp_path, issued("unrelated"), ROOT)
    assert "has expired" in problem(tmp_path, issued("leaf", ROOT, days=-1))
    assert "not for TLS clients" in problem(tmp_path, issued("leaf", ROOT, for_servers))
    assert "its key is not" in problem(tmp_path, leaf, key=ROOT[1])
    assert "its key is not" in problem(tmp_path, leaf, signed_for="another node")


@pytest.mark.parametrize("proof", [None, 1, "ab", [], [b""], [b"", b""], [1, 2], [b""] * 9])
def test_malformed_proof_is_refused(proof):
    assert proof_problem(proof, "node", ROOT[0].public_bytes(PEM).decode(), NOW)


def test_unreadable_files_give_no_proof(tmp_path):
    assert proof_fields(str(tmp_path / "missing"), str(tmp_path / "missing"), "node") == {}
