"""The TLS key exchange group that nodes and proxies offer when they connect; "" means the host's default."""

import ssl

#: The host's openssl.cnf may begin with P-384, which costs five times as much. Python can name just one group, and
#: TLS 1.3 demands this one of every peer. From 3.5 on OpenSSL offers ML-KEM, which we do not take away.
GROUP = "prime256v1" if ssl.OPENSSL_VERSION_INFO < (3, 5) else ""
