"""Read flags, JSON and HCL files into a frozen `Config`, or report all problems at once.

Unknown keys are errors. Definitions are passed on as plain maps (`Definition`). null means "not set", or "" inside
lists and maps of strings. The HCL parser is imported only if there is a file to read.
"""

import os
import re
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

from rostra.agent.config.ignored import IGNORED_BY_NAME, UNUSED, UNUSED_FLAGS, UNUSED_SWITCHES
from rostra.agent.config.problems import BAD, ConfigErrors, Given, LoadState, describe, is_hidden_or_backup
from rostra.agent.config.protections import refuse_missing_protections
from rostra.agent.config.rules import settle, settle_definitions
from rostra.agent.config.secret_sources import resolve, resolve_blocks, resolve_headers
from rostra.agent.config.tls import GRPC, HTTPS
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import CHECK, SERVICE, WATCH
from rostra.agent.definitions.values import SECRET_BLOCKS, SECRET_KEY, SWITCH, TEXT, TOKEN, Kind, update
from rostra.agent.settings.table import DEFAULTS, GRPC_PORT, SETTINGS, Config, Definition
from rostra.agent.settings.writers import common, writer_of
from rostra.mesh.fields import Collection, Cursor, Decoder, Field, Json, MapOf, Path, Table, dotted
from rostra.runtime.parsing import inputs
from rostra.runtime.parsing.flags import take_flags
from rostra.wire.values.text import some_of

if TYPE_CHECKING:
    # Imported lazily: an agent that is configured only by flags needs no parser.
    from rostra.runtime.parsing import hcl

#: Keys of early Consul versions. The most similar key, `grpc`, means something else, so it must not be suggested.
_REMOVED_KEYS = ("ports.rpc", "addresses.rpc")
_REMOVE_IT = "; current Consul does not accept it either, so remove it"
SUFFIXES = (".hcl", ".json")
#: How many skipped entries one warning names.
NAMED_MAX = 20


def load(argv: Sequence[str], running: Config | None = None, *, as_writer: bool = False) -> Config:
    """Load the configuration from the command-line arguments `argv` and the files that they name.

    `argv` excludes the program and the command. Raises ConfigErrors with all problems.

    For the same key, later files override earlier ones, flags override files, and -hcl overrides flags. Lists are
    concatenated, flags first. If one setting has several keys, `agent/settings/table.py` gives their precedence.

    On a reload, pass the current configuration as `running`. Settings that need a restart then keep their values, and
    are listed in `Config.needs_restart`.

    `as_writer` matters only if the process runs as root. The secrets that a file refers to are then read with the
    permissions of the non-root user who can change that file.
    """
    loading = Loading()
    flags = loading.read_flags(argv)
    settings = [flag for flag in flags if flag[0] not in _OF_FILES]
    fragments = [text for name, text in flags if name == "hcl"]
    format = dict(flags).get("config-format", "")
    for name, text in settings:
        loading.take_flag(name, text, lists=True)
    writers = []
    for path in loading.config_paths(flags):
        loading.watch(path)
        if as_writer and os.geteuid() == 0:
            loading.writer = writer_of(path)
            writers.append(loading.writer)
        loading.read_file(path, format)
    loading.writer = common(writers)
    for name, text in settings:
        loading.take_flag(name, text, lists=False)
    for i, text in enumerate(fragments):
        loading.parse_text(f"-hcl[{i}]" if len(fragments) > 1 else "-hcl", text, "hcl")
    return loading.finish(running)


def validate(paths: Sequence[str], format: str = "") -> Config:
    """Load only these files and directories, for `rostra validate`. Raises ConfigErrors."""
    return load([*([f"-config-format={format}"] if format else []), *(f"-config-file={path}" for path in paths)])


def read_definitions(path: str) -> list[Definition]:
    """Return the service definitions of one file, for `rostra services register`. Raises ConfigErrors."""
    loading = Loading()
    is_stream = path == inputs.STDIN or not os.path.isfile(path)
    loading.read_file(path, "hcl" if is_stream else "", is_stream=is_stream)  # that parser also takes JSON
    if loading.problems:
        raise ConfigErrors(loading.problems)
    return loading.services


def usage() -> str:
    """Return the help text of all flags."""
    lines = []
    extra = [
        ("config-file", "<path>", "JSON or HCL file to read. Repeatable."),
        ("config-dir", "<path>", "Directory whose *.json and *.hcl files are read in name order. Repeatable."),
        ("config-format", "<hcl|json>", "Format of all files. -config-dir then reads files of any extension."),
        ("hcl", "<text>", "Configuration as HCL text. Repeatable."),
    ]
    known = [
        (s.flag, "" if s.kind.is_switch else "=<value>", s.help + _default_for_help(name))
        for name, s in SETTINGS.items()
        if s.flag
    ]
    for flag, value, help in sorted(known + [(f, f"={v}", h) for f, v, h in extra]):
        lines.append(f"  -{flag}{value}\n     {help}\n")
    return "\n".join(lines)


def _default_for_help(name: str) -> str:
    """Return a sentence such as " Default: 5s." for a setting's help text.

    Return "" if the setting has no default to show, or if its help text already states the default.
    """
    default = DEFAULTS[name]
    if not default or "Default" in SETTINGS[name].help or not isinstance(default, str | int | float | tuple):
        return ""
    if isinstance(default, float):
        return f" Default: {default:g}s."
    return f" Default: {' '.join(default) if isinstance(default, tuple) else default}."


class Loading(LoadState):
    """The configuration loader, which reads flags and files, and collects their values and errors as a `LoadState`."""

    # -- flags

    def read_flags(self, argv: Sequence[str]) -> list[tuple[str, str]]:
        flags: list[tuple[str, str]] = []
        words = list(argv)
        for name, text in take_flags(words, lambda name: _FLAGS[name].is_switch if name in _FLAGS else None):
            if name not in _FLAGS:
                self.unreadable("", f"flag provided but not defined: -{name}{_did_you_mean(name, _FLAGS, '-')}")
            elif text is None:
                self.unreadable("", f"flag needs an argument: -{name}")
            elif name == "config-format" and text not in ("hcl", "json"):
                self.problem("-config-format", "", f'must be "hcl" or "json", not "{text}"')
            else:
                flags.append((name, text))
        if words:
            self.problem("", "", f"unexpected extra arguments: {' '.join(words)}")
        return flags

    def take_flag(self, name: str, text: str, *, lists: bool) -> None:
        """Apply one flag if it belongs to this pass: list flags if `lists` is true, otherwise single-valued flags.

        List flags are applied before the files are read, so their items come first. The other flags are applied
        afterwards, so they override the files.
        """
        kind = _FLAGS[name]
        if lists != (kind.combine is not None):
            return
        value = self.convert(kind.parse, kind, text, f"-{name}", "")
        if value is BAD:
            return
        given = Given(value, f"-{name}", "")
        field_name = _FIELD_OF_FLAG.get(name)
        if field_name is None:
            self.ignored[f"-{name}"] = given
            return
        # A flag replaces what files gave by any key, and takes the lowest rank, so that any key in -hcl replaces it.
        *higher, lowest = SETTINGS[field_name].keys or [field_name]
        for key in higher:
            self.given.pop(key, None)
        self.put(lowest, kind, given)

    # -- files

    def config_paths(self, flags: list[tuple[str, str]]) -> Iterator[str]:
        for flag, path in flags:
            if flag == "config-dir" or (flag == "config-file" and _may_be_directory(path)):
                yield from files_in(self, path, has_format="config-format" in dict(flags))
            elif flag == "config-file":
                yield path

    def read_file(self, path: str, format: str, *, is_stream: bool = False) -> None:
        if not format:
            format = os.path.splitext(path)[1].lstrip(".")
            if format not in ("hcl", "json"):
                self.unreadable(path, "the name of a configuration file ends in .json or .hcl (or give -config-format)")
                return
        try:
            if not is_stream and os.stat(path).st_mode & 0o002:
                self.unreadable(path, "every user of this host can change it: chmod o-w")
                return
            text = inputs.read_text(path)
        except OSError as e:
            self.unreadable("", f"cannot read the configuration file {path}: {e.strerror}")
            return
        except inputs.InputError as e:
            self.unreadable(e.where, e.reason)
            return
        if text.strip():  # an empty file sets nothing, in JSON too
            self.parse_text(path, text, format)

    def parse_text(self, name: str, text: str, format: str) -> None:
        from rostra.runtime.parsing import hcl

        try:
            document = hcl.parse_json(text, name) if format == "json" else hcl.parse_hcl(text, name)
        except hcl.SyntaxProblem as e:
            self.unreadable(f"{e.file}:{e.line}:{e.column}", e.message)
            return
        for container, key in document.repeated:
            self.texts_with_repeats[name] = text
            self.warnings.append(f"{document.where(container, key)}: {key}: given more than once; the last one applies")
        self.take_settings(document, document.value, _tree(), "")

    def known(
        self, document: hcl.Document, value: Json, names: Mapping[str, object], prefix: str
    ) -> Iterator[tuple[str, str, object, str]]:
        """Yield the name, original spelling, value and position of each known key. Report unknown keys as problems."""
        for raw, item in value.items():
            name = _find(raw, names)
            if name is None:
                hint = _REMOVE_IT if (prefix + raw).lower() in _REMOVED_KEYS else _did_you_mean(raw, names)
                self.problem(document.where(value, raw), prefix + raw, f"unknown configuration key{hint}")
            elif item is not None:
                yield name, raw, item, document.where(value, raw)

    def take_settings(self, document: hcl.Document, value: Json, tree: Json, prefix: str) -> None:
        for name, raw, item, where in self.known(document, value, tree, prefix):
            node = tree[name]
            key = prefix + name
            if node == _UNUSED_LEAF:
                if item != [] or key not in self.ignored:  # lists are joined
                    self.ignored[key] = Given(item, where, prefix + raw if name.endswith("*") else key)
            elif isinstance(node, _Definitions):
                self.take_definitions(document, value, raw, item, node)
            elif isinstance(node, dict):
                for block in self.blocks(item, where, key):
                    self.take_settings(document, block, node, f"{key}.")
            else:
                self.take_setting(SETTINGS[node].kind, item, where, key)

    def take_setting(self, kind: Kind, item: object, where: str, key: str) -> None:
        value = self.written(kind, item, where, key)
        if value is BAD:
            return
        before = self.given.get(key)
        if before and not kind.combine and before.value != value and _file_of(before.where) == _file_of(where):
            self.warnings.append(f"{where}: {key}: given more than once; the last one applies")
        self.put(key, kind, Given(value, where, key))

    def blocks(self, item: object, where: str, key: str) -> list[Json]:
        items = [one for one in item if one is not None] if isinstance(item, list) else [item]
        if len(blocks := [one for one in items if isinstance(one, dict)]) == len(items):
            return blocks
        self.problem(where, key, f"must be a block, not {describe(item)}")
        return []

    def written(self, kind: Kind, item: object, where: str, key: str) -> object:
        if kind.combine is update and isinstance(item, list) and item and all(isinstance(v, dict) for v in item):
            item = {k: v for block in item for k, v in block.items()}
        if kind in (TOKEN, SECRET_KEY) or (kind is TEXT and key.endswith(".token")):
            item = resolve(self, item, where, key)
        elif kind is SECRET_BLOCKS:
            item = resolve_blocks(self, item, where, key)
        elif kind is types.HEADER.in_file:
            item = resolve_headers(self, item, where, key)
        return BAD if item is BAD else self.convert(kind.read, kind, item, where, key)

    # -- definitions

    def take_definitions(
        self, document: hcl.Document, container: Json, raw: str, item: object, node: _Definitions
    ) -> None:
        many = isinstance(item, list)
        for i, one in enumerate(item if isinstance(item, list) else [item]):
            if one is None:
                continue
            where = document.where(item, i) if many else document.where(container, raw)
            key = f"{node.key}[{i}]" if many else node.key
            if not isinstance(one, dict):
                self.problem(where, key, f"must be a block, not {describe(one)}")
                continue
            before = len(self.problems)
            value = node.table.read(one, Cursor(_FileDecoder(self, document, where), prefix=key))
            if node.table is not WATCH and not str(value.get("name", "")).strip() and len(self.problems) == before:
                what = "check" if node.table is CHECK else "service"
                named = what == "check" and (value.get("id") or value.get("check_id"))
                if not named:
                    self.problem(where, key, f"a {what} definition needs a name")
            if len(self.problems) == before:
                {CHECK: self.checks, WATCH: self.watches}.get(node.table, self.services).append(
                    Definition(value, where)
                )

    # -- the whole

    def finish(self, running: Config | None) -> Config:
        self.is_reload = running is not None
        self.had_check_tls = running is not None and bool(running.check_anchors or running.check_certificate)
        self.choose()
        values = self.values
        if values.get("dev"):
            values.setdefault("server", True)
            if values["server"]:
                values.setdefault("bootstrap", True)
            values.setdefault("bind_addr", "127.0.0.1")
            values.setdefault("grpc_port", GRPC_PORT)
        for name, default in DEFAULTS.items():
            values.setdefault(name, default)
        settle(self)
        refuse_missing_protections(self)
        needs_restart = self.keep_running(running) if running is not None else ()
        settle_definitions(self)
        if self.problems:
            raise ConfigErrors(self.problems)
        self.report_ignored()
        if self.unused:
            self.warnings.append(
                f"accepted because Consul knows them, without effect here: {', '.join(sorted(self.unused))}"
            )
        return Config(
            **values,
            services=tuple(self.services),
            checks=tuple(self.checks),
            watches=tuple(self.watches),
            warnings=tuple(self.warnings),
            concerns=tuple(self.concerns),
            exposures=tuple(self.exposures),
            tolerated=tuple(self.tolerated),
            max_feature_level_where=self.origin("max_feature_level")[0],
            origins=tuple((SETTINGS[name].name, origin) for name, origin in self.origins.items() if name in SETTINGS),
            needs_restart=needs_restart,
            writer=self.writer,
            sources=tuple(self.sources.items()),
        )

    def report_ignored(self) -> None:
        for name, given in self.ignored.items():
            row = IGNORED_BY_NAME[name]
            if row.warns_if is not None and row.warns_if(given.value):
                self.concern(given.where, given.key, f"not supported: {row.reason}")
            else:
                self.unused[given.key or name] = None

    def keep_running(self, running: Config) -> tuple[str, ...]:
        """Keep the running values of the settings that need a restart. Return the names of those that changed."""
        kept = {name: getattr(running, name) for name, setting in SETTINGS.items() if not setting.reloadable}
        # These have done their job once the agent runs, so they may be removed.
        spent = [name for name in ("bootstrap", "join_token", "start_join") if not self.values[name]]
        differing = (name for name, value in kept.items() if self.values[name] != value and name not in spent)
        changed = tuple(self.origin(name)[1] or SETTINGS[name].name for name in differing)
        kept["implied_ipv4"] = running.implied_ipv4
        if not changed and self.values["implied_ipv4"] != running.implied_ipv4:
            changed = ("client_addr",)  # consul_api has changed the meaning of its `::`
        for listener in (HTTPS, GRPC):
            if self.values[listener.port] < 0 <= kept[listener.port]:
                # The port stays open until the restart, and must not lose its protection before.
                kept |= {name: getattr(running, name) for name in listener.fields()}
        self.values |= kept
        return changed


class _FileDecoder(Decoder):
    """The decoding rules for a definition in a file: report every problem with its position, keep values as written."""

    rejects_duplicates = False

    def __init__(self, loading: Loading, document: hcl.Document, where: str) -> None:
        super().__init__()
        self._loading = loading
        self._document = document
        self._positions: dict[Path, str] = {(): where}

    def members(self, table: Table, raw: object, at: Cursor) -> Iterator[tuple[str, object]]:
        where, key = self._locate(at)
        blocks = self._loading.blocks(raw, where, key)
        if len(blocks) > 1:
            self._loading.problem(where, key, f"given {len(blocks)} times; only one is possible")
        elif blocks:
            for name, _raw, item, where in self._loading.known(self._document, blocks[0], table.in_files, f"{key}."):
                self._positions[*at.path, name] = where
                yield name, item

    def value(self, field: Field, raw: object, at: Cursor) -> object:
        here = at.below(field.name)
        if isinstance(field.type, types.Scalar):
            return self._loading.written(field.type.in_file, raw, *self._locate(here))
        return field.type.read(raw, here)

    def finish(self, table: Table, decoded: Json, at: Cursor) -> Json:
        return {name: value for name, value in decoded.items() if value is not BAD}

    def items(self, collection: Collection, raw: object, at: Cursor) -> Iterable[tuple[str | int, object]]:
        where, key = self._locate(at)
        if isinstance(collection, MapOf):
            for block in self._loading.blocks(raw, where, key):
                for name, one in block.items():
                    self._positions[*at.path, name] = where
                    yield name, one or {}
            return
        for i, one in enumerate(raw if isinstance(raw, list) else [raw]):
            if one is not None:
                self._positions[*at.path, i] = self._document.where(raw, i) if isinstance(raw, list) else where
                yield i, one

    def collect(self, collection: Collection, decoded: dict[str | int, object]) -> object:
        return decoded if isinstance(collection, MapOf) else list(decoded.values())

    def _locate(self, at: Cursor) -> tuple[str, str]:
        """Return the file position and the dotted key of a value."""
        return self._positions[at.path], dotted((at.prefix, *at.path), None)


class _Definitions(NamedTuple):
    key: str
    table: Table


_UNUSED_LEAF = "*unused*"
_OF_FILES = ("config-file", "config-dir", "config-format", "hcl")
_FIELD_OF_FLAG = {s.flag: name for name, s in SETTINGS.items() if s.flag} | {"read-replica": "non_voting_server"}
_FLAGS: dict[str, Kind] = {
    **{flag: SETTINGS[name].kind for flag, name in _FIELD_OF_FLAG.items()},
    **dict.fromkeys(_OF_FILES, TEXT),
    **dict.fromkeys(UNUSED_FLAGS, TEXT),
    **dict.fromkeys(UNUSED_SWITCHES, SWITCH),
}


@cache
def _tree() -> Json:
    """Return all known keys as nested dicts. A leaf is a field name of `Config`, `_UNUSED_LEAF` or `_Definitions`."""
    leaves: Json = dict.fromkeys(UNUSED, _UNUSED_LEAF)
    leaves |= {key: name for name, setting in SETTINGS.items() for key in setting.keys}
    tables = {"service": SERVICE, "services": SERVICE, "check": CHECK, "checks": CHECK, "watches": WATCH}
    leaves |= {key: _Definitions(key, table) for key, table in tables.items()}
    tree: Json = {}
    for path, leaf in leaves.items():
        *blocks, last = re.split(r"\.(?!\d)", path)  # one key is named disable_compat_1.9
        here = tree
        for block in blocks:
            here = here.setdefault(block, {})
        here[last] = leaf
    return tree


def _may_be_directory(path: str) -> bool:
    """Return whether `path` is a directory, or a dangling link without a configuration file suffix."""
    return os.path.isdir(path) or (os.path.islink(path) and not os.path.exists(path) and not path.endswith(SUFFIXES))


def _find(raw: str, known: Mapping[str, object]) -> str | None:
    """Return the key of `known` that matches `raw`, ignoring case and underscores, or None."""
    if raw in known:
        return raw
    folded = raw.replace("_", "").lower()
    for name in known:
        plain = name.replace("_", "")
        if plain == folded or (plain.endswith("*") and folded.startswith(plain[:-1])):
            return name
    return None


def _file_of(where: str) -> str:
    return where.rsplit(":", 2)[0]


def _did_you_mean(word: str, known: Mapping[str, object], prefix: str = "") -> str:
    import difflib

    close = difflib.get_close_matches(word.lower(), list(known), n=1, cutoff=0.7) or sorted(
        f"{name}.{word}" for name, block in known.items() if isinstance(block, dict) and word in block
    )
    return f'; did you mean "{prefix}{close[0]}"?' if close else ""


# Select the files to read from a configuration directory.
#
# An entry that is named like a configuration file but is unreadable is an error, because it may be the one that enables
# ACLs. Other skipped entries are listed in a warning, except for hidden files and editor backups.


def files_in(found: LoadState, directory: str, *, has_format: bool) -> list[str]:
    """Return the files to read, sorted by name. With `-config-format` they need no suffix, as in Consul."""
    found.watch(directory)
    try:
        names = sorted(os.listdir(directory))
    except OSError as e:
        found.unreadable("", f"cannot read the configuration directory {directory}: {why_not(directory, e)}")
        return []
    files = []
    skipped = []
    for name in names:
        path = os.path.join(directory, name)
        has_suffix = name.endswith(SUFFIXES)
        if name.startswith(".#") or (not has_suffix and is_hidden_or_backup(name)):
            continue  # `.#a.hcl` is the lock of Emacs, a link that leads nowhere
        if has_suffix and _is_masked(path):
            continue
        if has_suffix or (has_format and not os.path.isdir(path)):
            if reason := _why_no_file(path):
                found.unreadable("", f"cannot read the configuration file {path}: {reason}")
            else:
                files.append(path)
            continue
        found.skipped_files.append(path)
        if name.lower().rstrip().endswith(SUFFIXES):
            found.exposure(path, "", "skipped: the name must end in .hcl or .json, in lower case")
        elif not _is_from_init(path):
            skipped.append(f"{name}/" if os.path.isdir(path) else name)
    if skipped:
        found.warnings.append(
            f"{directory}: skipped, because only files named *.hcl and *.json are read: {some_of(skipped, NAMED_MAX)}"
        )
    return files


def _is_from_init(path: str) -> bool:
    """Return whether `path` is a recovery key or a data directory.

    `rostra init` may create both inside the configuration directory, so they are skipped without a warning.
    """
    is_data_directory = any(os.path.exists(os.path.join(path, own)) for own in ("node-id", "founding.key"))
    return is_data_directory or os.path.basename(path) == "recovery.key"


def why_not(path: str, error: OSError) -> str:
    """Describe why `path` cannot be read.

    For a symbolic link, name its target: `ls` shows that the link exists, so "No such file" alone would mislead.
    """
    try:
        return f"it is a link to {os.readlink(path)}: {error.strerror}"
    except OSError:
        return str(error.strerror)


def _is_masked(path: str) -> bool:
    """Return whether /dev/null is linked or mounted at `path`, the usual way to disable a packaged file."""
    try:
        return os.path.samefile(path, os.devnull)
    except OSError:
        return False


def _why_no_file(path: str) -> str:
    try:
        mode = os.stat(path).st_mode
    except OSError as e:
        return why_not(path, e)
    if stat.S_ISDIR(mode):
        return "it is a directory; put the file in its place, or rename it"
    return "" if stat.S_ISREG(mode) else "it is not a regular file"
