"""Tasks that only the leader runs: failure detection, session expiry and the health guard."""
