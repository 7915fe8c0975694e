"""Group request paths into classes such as `/users/*/cart`, so that the flow log stores no IDs or query strings.

Segments that look like words are kept, even if they are user names. Any other segment becomes `*`. If a path has too
many segments, a final `**` replaces the excess.
"""

import re

from rostra.acl.equivalents import is_denied_path

#: The class of truncated paths, and of paths that applications interpret differently.
ODD = "(odd)"
ANY_PATH = "/**"
CHARS_MAX = 256
_SEGMENTS_MAX = 5
_is_word = re.compile(
    r"[A-Za-z]?[a-z_.-]{0,23}(?:[A-Z][a-z]{2,15}\.?){0,4}(?:(?<=[a-z])[0-9]{1,2})?|[A-Z]{2,5}|[a-z][0-9]{1,2}[a-z]{1,5}[0-9]?"
).fullmatch
_is_odd = re.compile(r"^[^/]|[;#\\]|//|/\.\.?(?:/|$)|%(?!20|3[aA]|40|[89a-fA-F][0-9a-fA-F])").search
#: A gRPC path: /package.v1.Service/Method.
_is_call = re.compile(r"/(?:[a-z][a-z0-9_]{0,23}\.){1,5}[A-Z][A-Za-z]{1,40}/[A-Z][A-Za-z]{1,40}").fullmatch


def class_of(path: str) -> str:
    """Return the path class, such as `/users/*/cart`, to which a request path belongs. `path` must have no query
    string.
    """
    if not 0 < len(path) < CHARS_MAX or _is_odd(path):
        return ODD
    if _is_call(path):
        return path
    segments = path.split("/")
    kept = [segment if _is_word(segment) else "*" for segment in segments[: _SEGMENTS_MAX + 1]]
    return "/".join(kept if len(kept) == len(segments) else [*kept, "**"])


def wider(route: str) -> str:
    """Return a broader path class that keeps only the first segment: `/users/*/cart` becomes `/users/**`. Used when
    there are too many classes.
    """
    return f"/{route.split('/')[1]}/**" if route.count("/") > 1 else ANY_PATH


def fits_deny(route: str, denied: str, *, is_prefix: bool) -> bool | None:
    """Like `fits`, for the path of a deny, which matches in any case and with or without a trailing slash."""
    known, star, _ = route.partition("*")
    if not route.startswith("/"):
        return None
    if not star:
        return is_denied_path(route, denied, is_prefix=is_prefix)
    if is_prefix and is_denied_path(known, denied, is_prefix=True):
        return True
    # Any segment may be behind a star, because a word in an unusual case is no word.
    segments = denied.removesuffix("/").split("/")
    parts = route.split("/")
    if parts[-1] == "**":
        parts += ["*"] * (len(segments) - len(parts))
    filled = [segment if "*" in part else part for part, segment in zip(parts, segments)]
    guess = "/".join(filled + parts[len(filled) :])
    is_possible = is_denied_path(guess, denied, is_prefix=is_prefix)
    is_possible |= guess.endswith("/**") and is_denied_path(guess.removesuffix("**"), denied, is_prefix=is_prefix)
    return None if is_possible else False


def fits(route: str, wanted: str, *, is_prefix: bool) -> bool | None:
    """Test a path condition against all request paths in a class such as `/users/*/cart`.

    `route` is the class. A path matches if it equals `wanted`, or, with `is_prefix`, if it starts with `wanted`. Return
    True if all paths in the class match, False if none matches, and None if that cannot be determined.
    """
    if not route.startswith("/"):
        return None
    known, star, _ = route.partition("*")
    if is_prefix and known.startswith(wanted):
        return True
    if not star:
        return route == wanted
    have = route.split("/")
    want = wanted.split("/")
    for i, (its, segment) in enumerate(zip(have, want), 1):
        is_begin = is_prefix and i == len(want)
        if its == "**":
            return None
        if its == "*":
            if _is_word(segment) and not is_begin:
                return False
        elif not (its.startswith(segment) if is_begin else its == segment):
            return False
    return None if len(want) == len(have) or (is_prefix and len(want) < len(have)) else False
