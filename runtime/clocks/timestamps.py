"""Format wall-clock times."""

import time


def show_time(at: float) -> str:
    """Format a time as the logs and the API do, in UTC to the second."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at))
