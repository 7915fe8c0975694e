"""Validate a configuration entry on the event loop. The CLI uses only `validation.py`, which needs no asyncio."""

from rostra.agent.entries.validation import normalized, validation_steps
from rostra.mesh.entries import Decoded, decode
from rostra.mesh.fields import Decoder, Path
from rostra.runtime.concurrency.slices import next_slice


async def read_entry_in_slices(given: object, ignored: list[Path] | None = None) -> Decoded:
    """Decode and validate an entry like `read_entry`, but yield to the event loop between the slow validation steps."""
    decoder = Decoder(ignored)
    decoded = decode(given, decoder)
    for _ in validation_steps(decoded.entry, decoder):
        await next_slice()
    return normalized(decoded)
