"""The lazy decorator gives the same classes as the standard one."""

import copy
import dataclasses
import subprocess
import sys

import pytest

from rostra.wire import lazy_dataclass


@pytest.fixture(params=[dataclasses, lazy_dataclass], ids=["standard", "lazy"])
def frozen(request):
    return request.param.dataclass(frozen=True, slots=True)


@pytest.mark.parametrize("base_first", [True, False])
def test_instances_are_immutable_values(frozen, base_first):
    @frozen
    class Base:
        name: str

    @frozen
    class Child(Base):
        port: int = 80
        secrets: list[str] = dataclasses.field(default_factory=list, repr=False, compare=False)

    assert [field.name for field in dataclasses.fields(Child)] == ["name", "port", "secrets"]
    if base_first:
        Base("a")
    one = Child("a", secrets=["s"])
    assert repr(one).endswith("Child(name='a', port=80)")
    assert len({one, Child("a"), copy.copy(one)}) == 1
    assert one not in (Base("a"), dataclasses.replace(one, port=81))
    assert Child("a").secrets is not Child("a").secrets
    assert not hasattr(one, "__dict__")
    with pytest.raises(dataclasses.FrozenInstanceError):
        one.port = 1
    with pytest.raises(dataclasses.FrozenInstanceError):
        del one.name


def test_own_methods_are_kept(frozen):
    @frozen
    class Checked:
        port: int

        def __post_init__(self):
            raise ValueError(self.port)

    @frozen
    class Hidden:
        secret: str

        def __repr__(self):
            return "hidden"

    with pytest.raises(ValueError, match="80"):
        Checked(80)
    assert repr(Hidden("s")) == "hidden"


def test_importing_the_state_completes_few_commands_and_queries():
    code = """
from rostra.server.state.commands import COMMANDS, QUERIES
print(*[cls.kind for cls in (*COMMANDS, *QUERIES) if "__eq__" in vars(cls)])
"""
    assert len(subprocess.check_output([sys.executable, "-c", code]).split()) <= 20
