"""Length-prefixed frames, the connections that carry them, their dialing, and the fair scheduling of their input."""
