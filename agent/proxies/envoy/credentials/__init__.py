"""Follow the certificate files and JWT key sets that this host's Envoys use."""
