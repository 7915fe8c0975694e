"""Modules and files that are named in strings and documents exist, so that moving one cannot go unnoticed."""

import pkgutil
import re
from pathlib import Path

REPO = Path(__file__).parents[2]
PACKAGES = sorted(path.name for path in (REPO / "src/rostra").iterdir() if path.is_symlink())
SUFFIXES = {".py", ".md", ".yml", ".j2", ".sh", ".toml"}
NESTED = [path for top in (*PACKAGES, "docs", "deploy", "bench") for path in (REPO / top).rglob("*")]
FILES = [path for path in (*REPO.iterdir(), *NESTED) if path.suffix in SUFFIXES and path.is_file()]


def mentions(pattern):
    found = [(path, name) for path in FILES for name in re.findall(pattern, path.read_text())]
    assert found
    return found


def is_importable(name):
    try:
        pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return False
    return True


def test_dotted_module_names_can_be_imported():
    names = mentions(rf"""["'` ](rostra\.(?:{"|".join(PACKAGES)})(?:\.\w+)+)["'` :]""")
    broken = sorted({f"{path.relative_to(REPO)}: {name}" for path, name in names if not is_importable(name)})
    assert not broken, "\n".join(broken)


def test_paths_of_python_files_exist():
    """A path is relative to the repository, or to a directory above the file that mentions it."""
    paths = mentions(rf"(?<![\w/.-])((?:{'|'.join(PACKAGES)}|tests|bench|deploy)/[\w/]+\.py)\b")
    broken = [
        f"{path.relative_to(REPO)}: {name}"
        for path, name in paths
        if not any((base / name).exists() for base in path.parents if base.is_relative_to(REPO))
    ]
    assert not broken, "\n".join(broken)


def test_scripts_in_strings_import_only_test_helpers_that_exist():
    """The collection of tests does not check these imports, and some of the scripts run only before a release."""
    broken = [
        f"{path.relative_to(REPO)}: {module}.{name}"
        for path in (REPO / "tests").rglob("*.py")
        for script in path.read_text().split('"""')[1::2]
        for module, names in re.findall(r"(?m)^from (tests\.[\w.]+) import (\w+(?:, \w+)*)", script)
        for name in names.split(", ")
        if not is_importable(f"{module}.{name}")
    ]
    assert not broken, "\n".join(broken)
