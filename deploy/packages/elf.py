"""Inspect and shrink ELF files of any architecture, without binutils."""

import io
import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from elftools.elf.elffile import ELFFile

#: What a host supplies: glibc, libstdc++ and libgcc_s.
HOST_LIBRARIES = re.compile(r"(ld-linux-[\w-]+|lib(c|m|dl|rt|pthread|util|resolv|stdc\+\+|gcc_s))\.so\.\d")
_MACHINES = {"EM_X86_64": "x86_64", "EM_AARCH64": "aarch64"}
_OLDEST_GLIBC = (2, 17)


class Needs(NamedTuple):
    architecture: str
    #: Without those of the host.
    libraries: list[str]
    search_path: list[str]
    glibc: tuple[int, ...]


def is_elf(file: Path) -> bool:
    with file.open("rb") as content:
        return content.read(4) == b"\x7fELF"


def needs(file: Path) -> Needs:
    with file.open("rb") as content:
        parsed = ELFFile(content)
        libraries, search_path, versions = [], [], [_OLDEST_GLIBC]
        for section in parsed.iter_sections("SHT_DYNAMIC"):
            libraries += [tag.needed for tag in section.iter_tags("DT_NEEDED")]
            search_path += [entry for tag in section.iter_tags("DT_RPATH") for entry in tag.rpath.split(":")]
            search_path += [entry for tag in section.iter_tags("DT_RUNPATH") for entry in tag.runpath.split(":")]
        for section in parsed.iter_sections("SHT_GNU_verneed"):
            names = [version.name for _, needed in section.iter_versions() for version in needed]
            versions += [_numbers(name[6:]) for name in names if re.fullmatch(r"GLIBC_[\d.]+", name)]
        own = [name for name in libraries if not HOST_LIBRARIES.fullmatch(name)]
        return Needs(_MACHINES.get(parsed["e_machine"], parsed["e_machine"]), own, search_path, max(versions))


def check(root: Path, files: Iterable[Path], architecture: str, glibc_max: str) -> str:
    """Return the oldest glibc on which these files below `root` load. Exits if a supported host could not load one.

    A library may be searched for only below `root`: another user might be able to create any other directory.
    """
    glibc, problems = _OLDEST_GLIBC, []
    for file in filter(is_elf, files):
        found = needs(file)
        name = file.relative_to(root)
        glibc = max(glibc, found.glibc)
        directories = []
        for entry in found.search_path:
            directories.append(Path(re.sub(r"^\$(ORIGIN|\{ORIGIN\})", str(file.parent), entry)).resolve())
            if not entry.startswith("$") or not directories[-1].is_relative_to(root.resolve()):
                problems.append(f"{name} searches for libraries in '{entry}', outside the bundle")
        if found.architecture != architecture:
            problems.append(f"{name} is for {found.architecture}")
        if found.glibc > _numbers(glibc_max):
            problems.append(f"{name} needs glibc {_dotted(found.glibc)}, but hosts may have {glibc_max}")
        for library in found.libraries:
            if not any((directory / library).exists() for directory in directories):
                problems.append(f"{name} needs {library}, which the bundle lacks")
    if problems:
        lines = "".join(f"\n  {problem}" for problem in problems)
        raise SystemExit(f"cannot bundle these files for {architecture}; lock another build of their package:{lines}")
    return _dotted(glibc)


def without_debug_info(content: bytes) -> bytes:
    """Return an ELF file with empty `.debug_*` sections. The symbols stay for profilers, and no loaded byte moves."""
    parsed = ELFFile(io.BytesIO(content))
    loaded = max(segment["p_offset"] + segment["p_filesz"] for segment in parsed.iter_segments())
    result = bytearray(content[:loaded])
    headers = []
    for section in list(parsed.iter_sections()):
        header = section.header.copy()
        if header.sh_offset >= loaded and header.sh_type != "SHT_NOBITS":
            if section.name.startswith(".debug_"):
                header.sh_type, header.sh_size, header.sh_flags = "SHT_NOBITS", 0, 0
            data = content[header.sh_offset : header.sh_offset + header.sh_size]
            result += bytes(-len(result) % max(header.sh_addralign, 1))
            header.sh_offset = len(result)
            result += data
        headers.append(parsed.structs.Elf_Shdr.build(header))
    result += bytes(-len(result) % 8)
    first = parsed.header.copy()
    first.e_shoff = len(result)
    result[: first.e_ehsize] = parsed.structs.Elf_Ehdr.build(first)
    return bytes(result) + b"".join(headers)


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def _dotted(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))
