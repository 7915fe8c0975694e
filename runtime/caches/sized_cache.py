"""A function cache whose limit is in bytes, for arguments that clients choose.

`functools.lru_cache` limits only the number of entries, and one argument from a request can be 64 KiB long.
"""

import functools
from collections.abc import Callable
from typing import Any, cast

#: The memory of an entry apart from the text of its arguments: the key, a small result and the dict's slot.
ENTRY_BYTES = 1000


def sized_cache[F: Callable[..., Any]](bytes_max: int, *, bytes_per_char: int = 8) -> Callable[[F], F]:
    """Cache a function's results, and forget them all when their estimated size would exceed `bytes_max`.

    An entry counts as `ENTRY_BYTES`, plus `bytes_per_char` for each character of its arguments. The default allows for
    one copy of the arguments in the result. A hit costs as little as with `functools.cache`.
    """

    def decorate(function: F) -> F:
        used = 0

        @functools.cache
        @functools.wraps(function)
        def cached(*args: Any, **named: Any) -> Any:
            nonlocal used
            result = function(*args, **named)
            size = ENTRY_BYTES + bytes_per_char * chars_in((*args, *named.values()))
            used += size
            if used > bytes_max:
                cached.cache_clear()
                used = size
            return result

        return cast(F, cached)

    return decorate


def chars_in(value: object, per_item: int = 16) -> int:
    """Return the length of all strings in `value`, which may be nested tuples and frozensets.

    Each item of a tuple or set adds `per_item`.
    """
    if isinstance(value, (str, bytes)):
        return len(value)
    if isinstance(value, (tuple, frozenset)):
        return sum(per_item + chars_in(item, per_item) for item in value)
    return 0
