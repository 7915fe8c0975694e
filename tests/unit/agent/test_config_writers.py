"""For `rostra doctor`, root reads no secret on behalf of a file that a less privileged user can change."""

import os
import tempfile
from pathlib import Path

import pytest

from rostra.agent.config import ConfigErrors, load

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
USER = 54321
FROM_FILE = 'acl_token = { file = "SECRET" }'


@pytest.fixture
def file():
    with tempfile.TemporaryDirectory(dir="/tmp") as name:  # other users cannot enter pytest's directories
        os.chmod(name, 0o755)
        Path(name, "conf").mkdir(0o755)
        Path(name, "secret").touch(0o600)
        Path(name, "secret").write_text("of-root")
        Path(name, "conf/agent.hcl").touch(0o644)
        yield Path(name, "conf/agent.hcl")


def loaded(file, text=FROM_FILE, *, as_writer=True):
    file.write_text(text.replace("SECRET", str(file.parent.parent / "secret")))
    return load(["-dev", f"-config-file={file}"], as_writer=as_writer)


def own_file(file):
    os.chown(file, USER, 0)


def own_directory(file):
    os.chown(file.parent, USER, 0)


def write_by_group(file):
    os.chown(file, 0, USER)
    file.chmod(0o664)


def own_directory_of_link_target(file):
    target = file.parent.parent / "other" / "agent.hcl"
    target.parent.mkdir(0o755)
    file.rename(target)
    file.symlink_to(target)
    own_directory(target)


@pytest.mark.parametrize("give_away", [own_file, own_directory, write_by_group, own_directory_of_link_target])
def test_roots_secret_is_not_read_for_another_writer(file, give_away):
    assert loaded(file).token_default.reveal() == "of-root"
    give_away(file)
    with pytest.raises(ConfigErrors, match="Permission denied, because a user other than root can change"):
        loaded(file)
    assert os.geteuid() == 0
    assert loaded(file, "").writer.uid != 0
    assert loaded(file, as_writer=False).token_default.reveal() == "of-root"


@pytest.mark.parametrize(
    "text",
    [
        'acl_token = { env = "PATH" }',
        'retry_join = ["provider=aws tag_key=a tag_value=b access_key_id=c secret_access_key_file=SECRET"]',
    ],
)
def test_other_references_are_refused_too(file, text):
    own_file(file)
    with pytest.raises(ConfigErrors, match="because a user other than root can change"):
        loaded(file, text)


def test_writers_own_secret_is_read(file):
    own_file(file)
    own_file(file.parent.parent / "secret")
    assert loaded(file).token_default.reveal() == "of-root"
