"""Cipher suites, by the names of OpenSSL and BoringSSL."""

#: The suites that configuration entries can name, by IANA's names.
CIPHERS = {
    f"TLS_{exchange}_WITH_{cipher}": prefix + short
    for exchange, prefix in (("ECDHE_ECDSA", "ECDHE-ECDSA-"), ("ECDHE_RSA", "ECDHE-RSA-"), ("RSA", ""))
    for cipher, short in (
        ("AES_128_GCM_SHA256", "AES128-GCM-SHA256"),
        ("AES_256_GCM_SHA384", "AES256-GCM-SHA384"),
        ("CHACHA20_POLY1305_SHA256", "CHACHA20-POLY1305"),
        ("AES_128_CBC_SHA", "AES128-SHA"),
        ("AES_256_CBC_SHA", "AES256-SHA"),
    )
    if prefix or "AES" in cipher
}
#: What Go 1.27's client offers with TLS 1.2, best first. Every client for a server outside the cluster offers these.
TO_OUTSIDE = tuple(sorted((name for name in CIPHERS.values() if "ECDHE" in name), key=lambda name: name[-4:] == "-SHA"))
