"""No file of a configuration directory is passed over in silence."""

import os

import pytest

from rostra.agent.config import ConfigErrors, load, validate

BASE = ["-data-dir=/nonexistent/rostra", "-bind=127.0.0.1", "-node=n1"]


@pytest.fixture
def conf(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf/base.hcl").write_text('data_dir = "/nonexistent/rostra" bind_addr = "127.0.0.1" node_name = "n"')
    return tmp_path / "conf"


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda path: path.symlink_to("/nonexistent/acl.hcl"), "it is a link to /nonexistent/acl.hcl: No such file"),
        (lambda path: path.symlink_to(path.name), "it is a link to acl.hcl: Too many levels of symbolic links"),
        (lambda path: path.mkdir(), "it is a directory"),  # what Docker mounts in place of a missing file
        (os.mkfifo, "it is not a regular file"),
    ],
)
def test_entry_with_the_suffix_that_is_no_readable_file_is_an_error(conf, make, reason):
    running = load(["-config-dir=conf"])
    make(conf / "acl.hcl")
    for read in (
        lambda: load(["-config-dir=conf"]),
        lambda: validate(["conf"]),
        lambda: load(["-config-dir=conf"], running),
    ):
        with pytest.raises(ConfigErrors) as raised:
            read()
        (problem,) = raised.value.problems
        assert str(problem).startswith(f"cannot read the configuration file conf/acl.hcl: {reason}")


def test_file_that_is_masked_with_dev_null_sets_nothing(conf):
    (conf / "telemetry.hcl").symlink_to(os.devnull)
    assert load(["-config-dir=conf"]).warnings == ()


def test_dangling_link_to_a_directory_is_an_error(conf):
    os.symlink("/nonexistent/conf", "gone")
    for argv in (["-config-dir=gone"], ["-config-file=gone"]):
        with pytest.raises(ConfigErrors, match=r"it is a link to /nonexistent/conf: No such file"):
            load([*BASE, *argv])


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything")
@pytest.mark.parametrize("mode", [0o600, 0o300])
def test_directory_without_permission_is_an_error(conf, mode):
    conf.chmod(mode)
    try:
        with pytest.raises(ConfigErrors, match="Permission denied"):
            load([*BASE, "-config-dir=conf"])
    finally:
        conf.chmod(0o700)


def test_skipped_entries_are_named(conf):
    for name in ("ca.pem", "ACL.HCL", "acl.yaml"):
        (conf / name).write_text('log_level = "warn"')
    (conf / "more").mkdir()
    config = load(["-config-dir=conf"])
    assert config.concerns == ("conf/ACL.HCL: skipped: the name must end in .hcl or .json, in lower case",)
    assert config.warnings[1:] == (
        "conf: skipped, because only files named *.hcl and *.json are read: acl.yaml, ca.pem, more/",
    )


def test_files_of_editors_and_of_kubernetes_are_skipped_silently(conf):
    for name in ("a.hcl~", ".a.hcl.swp", "#a.hcl#"):
        (conf / name).write_text("?")
    (conf / ".#a.hcl").symlink_to("user@host.123")
    (conf / "..2026_01_01").mkdir()
    (conf / "..2026_01_01/acl.hcl").write_text("acl { enabled = true }")
    (conf / "..data").symlink_to("..2026_01_01")
    (conf / "acl.hcl").symlink_to("..data/acl.hcl")
    for more in ([], ["-config-format=hcl"]):
        config = load(["-config-dir=conf", *more])
        assert config.acl_enabled is True
        assert config.warnings == ()


def test_config_format_makes_every_file_of_a_directory_configuration(conf):
    (conf / "acl.conf").write_text("acl { enabled = true }")
    assert load(["-config-dir=conf", "-config-format=hcl"]).acl_enabled
