"""Makes everything repeatable that is random or depends on an address in memory, except for TLS's own bytes."""

import gc
import itertools
import os
import random
import weakref
from functools import partial

from cryptography.hazmat.primitives.asymmetric import ec, ed25519, x25519

source = random.Random(0)

_serials: dict[int, int] = {}
_next_serial = itertools.count()
_kept: list[object] = []


def serial_hash(instance: object) -> int:
    """Number objects in the order in which they are first hashed, so that a set of them has a repeatable order."""
    key = id(instance)
    serial = _serials.get(key)
    if serial is None:
        serial = _serials[key] = next(_next_serial)
        try:
            _kept.append(weakref.ref(instance, partial(_serials.pop, key)))
        except TypeError:  # it has slots, and must keep its address to itself
            _kept.append(instance)
    return serial


def hash_product_objects_by_serial() -> None:
    for candidate in gc.get_objects():
        is_of_product = isinstance(candidate, type) and str(candidate.__module__).startswith("rostra.")
        if is_of_product and candidate.__hash__ is object.__hash__:
            candidate.__hash__ = serial_hash


def seed(value: object) -> None:
    source.seed(f"entropy {value}")
    random.seed(f"random {value}")


def install() -> None:
    seed_with = random.Random.seed
    random.Random.seed = lambda rng, value=None: seed_with(rng, source.random() if value is None else value)
    random.SystemRandom.random = lambda _: source.random()
    random.SystemRandom.getrandbits = lambda _, count: source.getrandbits(count)
    random.SystemRandom.randbytes = lambda _, count: source.randbytes(count)
    os.urandom = source.randbytes
    ec.generate_private_key = lambda curve: ec.derive_private_key(source.getrandbits(200) + 1, curve)
    for key_type in (ed25519.Ed25519PrivateKey, x25519.X25519PrivateKey):
        key_type.generate = classmethod(lambda cls: cls.from_private_bytes(source.randbytes(32)))
    # RFC 6979 derives a signature's nonce from the key and the message.
    initialize = ec.ECDSA.__init__
    ec.ECDSA.__init__ = lambda self, algorithm, *_, **__: initialize(self, algorithm, deterministic_signing=True)
