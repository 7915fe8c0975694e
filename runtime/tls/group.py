"""The TLS key exchange group that nodes and proxies offer when they connect; "" means the host's default."""

import ssl

#: The host's openssl.cnf may prefer P-384, which costs five times as much as P-256. Python can set only one group, and
#: TLS 1.3 requires every peer to support P-256. OpenSSL 3.5 and later offer ML-KEM, so there the default stays.
GROUP = "prime256v1" if ssl.OPENSSL_VERSION_INFO < (3, 5) else ""
