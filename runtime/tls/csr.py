"""Creates the key and the signing request of a mesh certificate."""


def create_csr(uri: str) -> tuple[str, str]:
    """Create a P-256 key and a certificate signing request for the SPIFFE ID `uri`. Return (key PEM, CSR PEM).

    The key is in the `EC PRIVATE KEY` form, which clients of Consul's API expect.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    csr = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name([]))
        .add_extension(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)]), critical=False)
        .sign(key, hashes.SHA256())
    )
    key_pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    return key_pem.decode(), csr.public_bytes(serialization.Encoding.PEM).decode()
