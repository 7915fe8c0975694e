"""Tell the user what still works when a command has failed because no server responds."""

from collections.abc import Iterator
from contextlib import contextmanager

from rostra.cli.api import ApiError
from rostra.cli.errors import Failed
from rostra.cli.output import joined

#: The advice of the commands that ask whether a call is allowed.
CHECK_CALL_ADVICE = (
    "without servers, `rostra mesh check SRC DST` on a host of SRC tests the call,"
    " and `rostra recover report` on a host of DST lists the intentions that it applies"
)


@contextmanager
def without_servers(advice: str) -> Iterator[None]:
    """Append `advice`, unless it is empty, to an error in the block that an outage has caused."""
    try:
        yield
    except ApiError as error:
        if advice and any(cause in error.text for cause in ("No cluster leader", "acl.down_policy")):
            raise Failed(joined([error.message, advice], "; ")) from error
        raise
