import json
from pathlib import Path

import pytest

from rostra.agent.cluster.access.tokens import FILE_NAME, Tokens
from rostra.agent.config import Config
from rostra.agent.definitions.values import Secret
from rostra.runtime.storage.damaged_files import UnusableData
from rostra.wire.errors import Denied, Internal

CONFIG = Config(token_default=Secret("configured"))


async def test_token_set_at_runtime_wins_and_is_stored_for_its_owner_only(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path)
    tokens.follow(CONFIG)
    assert tokens.default == "configured"
    assert tokens.agent == "configured"
    await tokens.give("default", "given")
    path = tmp_path / FILE_NAME
    assert json.loads(path.read_bytes()) == {"default": "given"}
    assert path.stat().st_mode & 0o777 == 0o600
    again = Tokens(tmp_path)
    again.follow(CONFIG)
    assert again.default == "given"
    await again.give("default", "")
    assert again.default == "configured"
    assert json.loads(path.read_bytes()) == {}


def test_services_of_files_may_be_registered_with_the_agents_own_token() -> None:
    tokens = Tokens()
    tokens.follow(Config(token_agent=Secret("agent")))
    assert [tokens.of_service("", from_file=each) for each in (True, False)] == ["agent", ""]
    tokens.follow(Config(token_agent=Secret("agent"), token_default=Secret("default")))
    assert [tokens.of_service("", from_file=each) for each in (True, False)] == ["default", "default"]
    tokens.follow(Config(token_default=Secret("default"), token_files=Secret("files")))
    assert [tokens.of_service("", from_file=each) for each in (True, False)] == ["files", "default"]
    assert tokens.of_service("own", from_file=True) == "own"


async def test_refusal_names_the_tokens_source() -> None:
    tokens = Tokens()
    assert (
        tokens.named(Denied("no"), tokens.dns).message == "no (no token is set for it, so the anonymous token decided)"
    )
    tokens.follow(CONFIG)
    assert tokens.named(Denied("no"), tokens.dns).message == "no (this agent's acl.tokens.default decided)"
    await tokens.give("dns", "given")
    assert tokens.named(Denied("no"), tokens.dns).message == "no (this agent's acl.tokens.dns decided)"
    assert tokens.named(Denied("no"), "given", of="web").message == "no (the token of the registration of web decided)"
    assert tokens.named(Internal("broken"), "given").message == "broken"


def test_dns_is_answered_with_a_token_of_its_own_or_the_default_one() -> None:
    tokens = Tokens()
    tokens.follow(Config(token_default=Secret("default")))
    assert tokens.dns == "default"
    tokens.follow(Config(token_default=Secret("default"), token_dns=Secret("reader")))
    assert tokens.dns == "reader"
    assert tokens.default == "default"


async def test_dns_falls_back_to_the_agent_token_if_it_is_the_only_one() -> None:
    tokens = Tokens()
    tokens.follow(Config(token_agent=Secret("configured")))
    assert tokens.dns == ""  # as in Consul, whose configuration this may be
    await tokens.give("agent", "joined")
    assert tokens.dns == "joined"
    tokens.follow(Config(token_dns=Secret("anonymous")))
    assert tokens.dns == "anonymous"


async def test_consuls_own_file_is_read(tmp_path: Path) -> None:
    (tmp_path / FILE_NAME).write_text('{"default": "d", "agent": "a", "agent_master": "m", "replication": "r"}')
    tokens = Tokens(tmp_path)
    assert tokens.default == "d"
    assert tokens.agent == "a"


async def test_without_a_directory_nothing_is_stored_and_listeners_are_notified() -> None:
    tokens = Tokens()
    told = []
    tokens.on_change.append(lambda: told.append(tokens.default))
    await tokens.give("default", "x")
    tokens.follow(CONFIG)
    assert told == ["x", "x"]


async def test_a_file_that_cannot_be_read_or_written_is_named(tmp_path: Path) -> None:
    (tmp_path / FILE_NAME).write_text("[]")
    with pytest.raises(UnusableData, match=f"{FILE_NAME}: damaged .*`rostra acl set-agent-token"):
        Tokens(tmp_path)
    tokens = Tokens(tmp_path / "not-there")
    with pytest.raises(Internal, match="cannot keep the token in"):
        await tokens.give("default", "x")
    assert tokens.default == ""
