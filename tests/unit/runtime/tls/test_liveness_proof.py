"""Only the node itself can prove that it lives, and only for the moment."""

from pathlib import Path

from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.liveness_proof import NONCE_BYTES, PROOF_BYTES_MAX, Prover, is_proof
from rostra.runtime.tls.secret import generate_secret


def test_a_proof_is_of_one_name_key_and_nonce(tmp_path: Path) -> None:
    a, b = (NodeIdentity.open(tmp_path / name, name, [generate_secret()]) for name in "ab")
    nonce = b"n" * NONCE_BYTES
    proof = Prover(a.key_path, "a").prove(nonce)
    of_b = Prover(b.key_path, "a").prove(nonce)
    assert len(proof) <= PROOF_BYTES_MAX
    assert is_proof(proof, "a", a.key_hash, nonce)
    assert not is_proof(proof, "a", a.key_hash, b"m" * NONCE_BYTES)
    assert not is_proof(proof, "renamed", a.key_hash, nonce)
    for forged in (of_b, proof[:91] + of_b[91:], proof[:91], proof + b"x", b"", None, True, [proof]):
        assert not is_proof(forged, "a", a.key_hash, nonce)
