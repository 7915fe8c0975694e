"""Validates a written configuration entry against the stored one, which it reads with the caller's token."""

from contextlib import suppress

from rostra.agent.api.copied import is_copy
from rostra.agent.api.entries.request_body import rows_of
from rostra.agent.definitions.definition import SIDECAR_SUFFIX
from rostra.agent.entries.sliced import read_entry_in_slices
from rostra.agent.entries.validation import errors_of_copy, errors_of_new_write
from rostra.agent.http.parameters import note_unknown
from rostra.agent.http.routing import Request
from rostra.agent.proxies.snapshots.upstreams import entries_in
from rostra.mesh.entries import INTENTIONS, Decoded
from rostra.mesh.fields import (
    FieldError,
    Json,
    Path,
    dotted,
)
from rostra.server.state.discovery.catalog import BARE_SERVICE_NAMES
from rostra.server.state.mesh.config_entry import ConfigEntries
from rostra.wire.errors import Denied


async def check_write(request: Request, given: object) -> Decoded:
    """Decode `given`, a configuration entry from the request's body, and check that it may be written."""
    decoded = await decoded_in(request, given)
    if decoded.errors:
        return decoded
    return Decoded(decoded.entry, await errors_of_write(request, decoded.entry, is_new=not is_copy(request)))


async def decoded_in(request: Request, given: object) -> Decoded:
    """Decode an entry. Unknown fields with empty values are ignored, and are listed in the warning header."""
    ignored: list[Path] = []
    decoded = await read_entry_in_slices(given, ignored)
    note_unknown(request, map(dotted, ignored))
    return decoded


async def errors_of_write(request: Request, entry: Json, *, is_new: bool) -> list[FieldError]:
    """Return the errors of writing a valid entry over the stored one, which is read only if that matters.

    `is_new` is false for an entry that was stored before, here or in another cluster.
    """
    errors = errors_of_new_write(entry) if is_new else errors_of_copy(entry)
    if errors:
        with suppress(Denied):
            stored = await stored_entry(request, entry["Kind"], entry["Name"])
            if is_new:
                return errors_of_new_write(entry, stored, await service_names(request))
            return errors_of_copy(entry, stored)
    return errors


async def stored_entry(request: Request, kind: str, name: str) -> Json | None:
    """Read an entry with the caller's token. Raises RostraError."""
    rows = await rows_of(request)(ConfigEntries(kind, name, with_peers=kind == INTENTIONS))
    return entries_in(rows).get((kind, name.lower()))


async def service_names(request: Request) -> set[str]:
    """Return the names of the services that the caller can see, in lower case. Raises RostraError."""
    names = await rows_of(request)(BARE_SERVICE_NAMES)
    return {str(name).lower().removesuffix(SIDECAR_SUFFIX) for name in names}
