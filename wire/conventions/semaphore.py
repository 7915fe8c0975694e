"""How Consul's clients mark a semaphore in the KV store."""

#: The flags of the key that lists the holders, and of each contender's key.
SEMAPHORE_FLAGS = 0xE0F69A2BAA414DE0
