"""The form in which the parts of federation report their metrics."""

from typing import NamedTuple


class Sample(NamedTuple):
    """The current value of a metric, such as `link.up`. It gets the label `datacenter`, unless that is empty."""

    name: str
    value: float
    datacenter: str = ""
    is_counter: bool = False
