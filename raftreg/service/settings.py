"""Reads configuration tables into declared types, for `raftreg.toml` and `zonegw.toml`.

A table is declared as a frozen dataclass. Each field has a type with its bounds, a default unless the key is required,
and a docstring below it: the only documentation of the key. `__post_init__` checks the constraints between keys.
"""

from __future__ import annotations

import dataclasses
import difflib
import ipaddress
import math
import os
import re
import types
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

import msgspec
import tomli_w
from msgspec import Meta

from raftreg.service import handwritten_files
from raftreg.service.causes import cause_of_unreadable
from raftreg.service.misplaced_keys import with_right_table
from raftreg.service.mistakes import ConfigError as ConfigError
from raftreg.service.mistakes import in_file, warn, with_location

T = TypeVar("T")
_hints: Callable[[type], Mapping[str, Any]] = cache(partial(get_type_hints, include_extras=True))

NO_KEY = {"is_key": False}
"""The `metadata` of a dataclass field that the program fills, and that is not a key of the configuration file."""
_FILE_BYTES_MAX = 1 << 20  # a configuration has some kilobytes


@dataclass(frozen=True)
class Key:
    """An annotation that gives a field a TOML key other than its name, such as `images.listen`."""

    name: str


@dataclass(frozen=True)
class Parsed:
    """Annotation of a field whose TOML value is converted by `parse`.

    `parse` takes the value, the full key and the directory of the file. It raises ValueError when the value is not what
    the type's description says, and ConfigError with complete sentences for anything else.

    If the value is a table or a list of tables, `keys` are the fixed keys in it, for the error about a misplaced key.
    """

    parse: Callable[[Any, str, Path], Any]
    keys: tuple[str, ...] = ()


def parsed_text(parse: Callable[[str], Any]) -> Parsed:
    """Return the annotation for a setting that is written as a string and converted by `parse`."""

    def parse_text(value: Any, key: str, _base: Path) -> Any:
        if not isinstance(value, str):
            raise ValueError
        handwritten_files.check_value(key, value)
        return parse(value)

    return Parsed(parse_text)


def absolute_base(directory: Path) -> Path:
    """Return the absolute form of a base directory for relative paths.

    Symbolic links are kept, since they may be pointed to newer files later; only a path with `..` is resolved.
    """
    absolute = directory.absolute()
    return absolute.resolve() if ".." in absolute.parts else absolute


def base_of(file: Path) -> Path:
    """Return the directory to which the paths in a configuration file are relative, following a link to the file.

    A link into `..data` is not followed: Kubernetes mounts each file as such a link, and replaces its target.
    """
    while file.is_symlink() and file.exists() and file.readlink().parts[0] != "..data":
        file = file.parent / file.readlink()
    return absolute_base(file.parent)


def stamp(file: Path) -> object:
    """Return a value that changes whenever the file's content or permissions do, or None if `stat` fails for the
    file.
    """
    try:
        status = file.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns


def path_of(value: Any, key: str, base: Path) -> Path:
    """Convert a setting's value to a path, starting at `base` if it is relative. Raises ValueError."""
    if not isinstance(value, str) or not value or "\x00" in value:
        raise ValueError
    handwritten_files.check_value(key, value)
    path = base / value
    if value.startswith("~"):
        in_home = base / os.path.expanduser(value)
        if in_home != path and os.path.lexists(path):
            raise ConfigError(f"{key}: {value!r} may mean {path}, which exists, or {in_home}; write one of these")
        path = in_home
        warn(f"{key}: {value!r} is read as {path}; write that, since ~ differs from user to user")
    elif re.search(r"\$[{A-Za-z]|^file://", value):
        warn(f"{key}: {value!r} is read as {path}; write a plain path, without variables or file://")
    return path


def _optional_path(value: Any, key: str, base: Path) -> Path | None:
    return None if value == "" else path_of(value, key, base)


def _existing_file(value: Any, key: str, base: Path) -> Path:
    path = path_of(value, key, base)
    if not path.is_file():
        raise ConfigError(f"{key}: there is no file {path}")
    return path


# A valid DNS name. For other names, the resolver raises errors of its own.
_NAME = re.compile(r"(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?", re.ASCII)


def split_address(address: str) -> tuple[str, int]:
    """Split HOST:PORT or [IPV6]:PORT into host and port. Raises ValueError."""
    host, colon, port = address.rpartition(":")
    if not host.isascii():
        raise ValueError(f'{address!r} has a host name that is not ASCII: write it in Punycode, "xn--…"')
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    if colon and _is_host(host) and port.isascii() and port.isdecimal() and int(port) <= 65_535:
        return host, int(port)
    raise ValueError(f"{address!r} is not HOST:PORT (for IPv6 [HOST]:PORT)")


def _is_host(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return _NAME.fullmatch(host) is not None
    return True


def is_loopback(host: str) -> bool:
    """Return whether `host` is `localhost` or a loopback address, to which only this machine can connect."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


Count = Annotated[int, Meta(ge=1, description="a whole number above 0")]
CountOrZero = Annotated[int, Meta(ge=0, description="a whole number, 0 or more")]
Amount = Annotated[float, Meta(gt=0, description="a number above 0")]
AmountOrZero = Annotated[float, Meta(ge=0, description="a number, 0 or more")]
Text = Annotated[str, Meta(min_length=1, description="a string that is not empty")]
File = Annotated[Path, Parsed(path_of), Meta(description="a path, relative to the directory of this file")]
OptionalFile = Annotated[
    Path | None,
    Parsed(_optional_path),
    Meta(description="a path, relative to the directory of this file, or an empty string for none"),
]
ExistingFile = Annotated[
    Path, Parsed(_existing_file), Meta(description="the path of a file, relative to the directory of this one")
]

_DESCRIPTIONS = {bool: "true or false", int: "a whole number", float: "a number", str: "a string"}


def read_toml(file: Path) -> dict[str, Any]:
    """Read and decode a TOML configuration file. Raises ConfigError."""
    return handwritten_files.parse_toml(_text_of(file), file)


def in_toml(file: Path) -> AbstractContextManager[None]:
    """Return a context manager that prefixes configuration errors and warnings with the file and the line of their
    key.
    """
    return in_file(file, lambda: handwritten_files.toml_lines(_text_of(file)) if file.is_file() else {})


def _text_of(file: Path) -> str:
    try:
        with file.open("rb") as opened:
            content = opened.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"the configuration can't be read: {cause_of_unreadable(error)}") from None
    if len(content) > _FILE_BYTES_MAX:
        raise ConfigError(
            with_location(file, None, f"this is not a configuration file: it has more than {_FILE_BYTES_MAX} bytes")
        )
    return handwritten_files.decode_text(content, file)


def read(kind: type[T], table: Any, base: Path, key: str = "") -> T:
    """Convert a decoded TOML table to the dataclass `kind`. Paths are relative to `base`; `key` is the table's full
    key.

    Raises ConfigError with all problems of the table. Constraints between keys are checked once the required keys are
    valid, and are reported only for valid keys.
    """
    if not isinstance(table, Mapping):
        raise ConfigError(f"{key} must be a table [{key}], not {table!r}")
    prefix = f"{key}." if key else ""
    hints = _hints(kind)
    keys = keys_of(kind)
    problems = [f"{prefix}{problem}" for problem in _unknown(table, keys, prefix)]
    values = {}
    wrong = []
    required = {field.name for field in keys.values() if default_of(field) is dataclasses.MISSING}
    for name, field in keys.items():
        hint = hints[field.name]
        value = find(table, name)
        if value is None and field.name in required and table_type(hint) is not None:
            value = {}  # so that its keys are named
        if value is None:
            if field.name in required:
                problems.append(f"{prefix}{name} is missing; it must be {describe_type(hint)}")
            continue
        try:
            values[field.name] = _convert(hint, value, base, prefix + name)
        except ConfigError as error:
            problems += error.problems
            wrong.append(re.compile(rf"\b{re.escape(name)}\b"))
    if required <= values.keys():
        try:
            config = kind(**values)
            if not problems:
                return config
        except ConfigError as error:
            # An invalid key had its default in these checks, so their messages about it may be false.
            problems += [problem for problem in error.problems if not any(name.search(problem) for name in wrong)]
    if not key:  # only the type of the whole file knows all tables
        declared = list(all_keys(kind))
        problems = [with_right_table(problem, declared) for problem in problems]
    raise ConfigError(*problems)


def all_keys(kind: type) -> Iterator[str]:
    """Yield the dotted key of each setting and table that a settings dataclass declares, at any depth.

    `NAME` stands for a table whose name the user chooses, and `[]` for an item of a list, as in `stores[].name`.
    """
    for key, field in keys_of(kind).items():
        yield key
        hint = _hints(kind)[field.name]
        plain, extras = _unwrapped(hint)
        parser = next((extra for extra in extras if isinstance(extra, Parsed)), None)
        if parser is not None:
            prefix = f"{key}[]" if describe_type(hint) == "a list of tables" else key
            yield from (f"{prefix}.{inner}" for inner in parser.keys)
        elif table := table_type(hint):
            yield from (f"{key}.{inner}" for inner in all_keys(table))
        elif get_origin(plain) is dict and (table := table_type(get_args(plain)[1])):
            yield from (f"{key}.NAME.{inner}" for inner in all_keys(table))


def default_of(field: dataclasses.Field[Any]) -> Any:
    """Return a field's default value, or `dataclasses.MISSING` if its key is required."""
    return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()


def table_type(hint: Any) -> type | None:
    """Return the dataclass in a type hint if it declares a TOML table with fixed keys, otherwise None."""
    plain, extras = _unwrapped(hint)
    is_parsed = any(isinstance(extra, Parsed) for extra in extras)
    return plain if isinstance(plain, type) and dataclasses.is_dataclass(plain) and not is_parsed else None


def keys_of(kind: type) -> dict[str, dataclasses.Field[Any]]:
    """Return the fields of a settings dataclass by their TOML keys, relative to its table."""
    hints = _hints(kind)
    fields = {}
    for field in dataclasses.fields(kind):
        if field.metadata == NO_KEY:
            continue
        named = [extra.name for extra in getattr(hints[field.name], "__metadata__", ()) if isinstance(extra, Key)]
        fields[named[0] if named else field.name] = field
    return fields


def require(*rules: tuple[bool, str]) -> None:
    """Check pairs of a condition and a message, and raise ConfigError with the message of each false condition."""
    if broken := [sentence for holds, sentence in rules if not holds]:
        raise ConfigError(*broken)


def to_table(config: Any, base: Path) -> dict[str, Any]:
    """Convert `config` to the TOML table from which `read` would build it, without the keys that have their default."""
    table: dict[str, Any] = {}
    for key, field in keys_of(type(config)).items():
        value = getattr(config, field.name)
        if value == default_of(field):
            continue
        if dataclasses.is_dataclass(value):
            value = to_table(value, base)
        elif isinstance(value, dict):
            value = {
                name: to_table(item, base) if dataclasses.is_dataclass(item) else item for name, item in value.items()
            }
        elif isinstance(value, Path):
            value = str(value.relative_to(base) if value.is_relative_to(base) else value)
        *above, name = key.split(".")
        place = table
        for part in above:
            place = place.setdefault(part, {})
        place[name] = value
    return table


def to_toml(table: Mapping[str, Any]) -> str:
    """Return a table as TOML text. Lists of tables at its top level come last, as `table_to_toml` writes them."""
    lists = {name: value for name, value in table.items() if isinstance(value, list) and has_tables(value)}
    others = {name: value for name, value in table.items() if name not in lists}
    return "\n".join([_dumps(others), *(table_to_toml(name, rows) for name, rows in lists.items())])


def table_to_toml(key: str, value: Mapping[str, Any] | list[Mapping[str, Any]]) -> str:
    """Return a table, or a list of tables, as TOML text below the header with its dotted `key`.

    Each table of a list gets the header [[KEY]], so that an operator can append another. An inline list forbids that.
    """
    if isinstance(value, list):
        return "\n".join(table_to_toml(key, row).replace(f"[{key}]", f"[[{key}]]", 1) for row in value)
    for name in reversed(key.split(".")):
        value = {name: value}
    return _dumps(value)


def has_tables(value: Any) -> bool:
    """Return whether the value is a table or a list of tables."""
    return isinstance(value[0] if isinstance(value, list) and value else value, Mapping)


def literal(value: Any) -> str:
    """Return the TOML literal of a string, number, boolean or list."""
    return _dumps({"value": value}).removeprefix("value = ").removesuffix("\n")


def _dumps(table: Mapping[str, Any]) -> str:
    """Return the text that tomli-w writes, with each list on one line, so that a single # comments out its key."""
    return tomli_w.dumps(table, indent=0).replace("[\n", "[").replace(",\n]", "]").replace(",\n", ", ")


def find(table: Mapping[str, Any], key: str) -> Any:
    """Return the value of a dotted key in nested tables, or None if the key or a table on its path is missing."""
    value: Any = table
    for part in key.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value


def _unknown(table: Mapping[str, Any], keys: Mapping[str, Any], prefix: str, above: str = "") -> list[str]:
    """Return an error message, without the leading `prefix`, for each value in `table` that belongs to no field."""
    problems = []
    for name, value in table.items():
        key = above + name
        if key in keys:
            continue
        if not any(known.startswith(f"{key}.") for known in keys):
            near = difflib.get_close_matches(key, keys, n=1, cutoff=0.45)
            hint = f"did you mean {prefix}{near[0]}?" if near else f"known are: {', '.join(sorted(keys))}"
            problems.append(f"{key} is not a known key; {hint}")
        elif isinstance(value, Mapping):
            problems += _unknown(value, keys, prefix, f"{key}.")
        else:
            problems.append(f"{key} must be a table [{prefix}{key}], not {value!r}")
    return problems


def _convert(hint: Any, value: Any, base: Path, key: str) -> Any:
    """Validate a TOML value, and convert it to the type `hint`. Raises ConfigError."""
    plain, extras = _unwrapped(hint)
    parser = next((extra for extra in extras if isinstance(extra, Parsed)), None)
    try:
        if parser is not None:
            return parser.parse(value, key, base)
        if (table := table_type(hint)) is not None:
            return read(table, value, base, key)
        container = get_origin(plain)
        if container in (dict, tuple) and not isinstance(value, dict if container is dict else list):
            raise ValueError
        if container is dict:
            for name in value:
                handwritten_files.check_value(key, name)
            items = _convert_all(get_args(plain)[1], [(f"{key}.{name}", item) for name, item in value.items()], base)
            return dict(zip(value, items, strict=True))
        if container is tuple:
            return _convert_list(get_args(plain)[0], value, base, key)
        if isinstance(value, str):
            handwritten_files.check_value(key, value)
        if isinstance(value, float) and not math.isfinite(value):
            raise ValueError
        return msgspec.convert(value, hint)
    except (msgspec.ValidationError, ValueError):
        raise ConfigError(f"{key} must be {describe_type(hint)}, not {value!r}") from None


def _convert_list(hint: Any, items: list[Any], base: Path, key: str) -> tuple[Any, ...]:
    """Convert the items of a TOML list to the type `hint`. An item "a,b" also adds the items "a" and "b".

    Otherwise a deny list with such an item would deny neither.
    """
    converted = _convert_all(hint, [(key, item) for item in items], base)
    meant = [part for item in items if isinstance(item, str) for part in handwritten_files.items_in(key, item)]
    for part in meant:
        if part not in items:
            with suppress(ConfigError):
                converted.append(_convert(hint, part, base, key))
    return tuple(converted)


def _convert_all(hint: Any, items: list[tuple[str, Any]], base: Path) -> list[Any]:
    """Convert the values of (key, value) pairs to the type `hint`. Raises ConfigError with the problems of all
    values.
    """
    converted = []
    problems: list[str] = []
    for key, value in items:
        try:
            converted.append(_convert(hint, value, base, key))
        except ConfigError as error:
            problems += error.problems
    if problems:
        raise ConfigError(*problems)
    return converted


def _unwrapped(hint: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return a type hint without `Annotated` and `| None` (TOML has no null), and its annotations."""
    extras: tuple[Any, ...] = ()
    while True:
        if get_origin(hint) is Annotated:
            extras += hint.__metadata__
            hint = get_args(hint)[0]
        elif get_origin(hint) in (Union, types.UnionType) and len(_not_none(hint)) == 1:
            hint = _not_none(hint)[0]
        else:
            return hint, extras


def _not_none(hint: Any) -> list[Any]:
    return [kind for kind in get_args(hint) if kind is not types.NoneType]


def describe_type(hint: Any) -> str:
    """Describe the valid values of a type for messages, such as "a whole number above 0"."""
    plain, extras = _unwrapped(hint)
    for extra in extras:
        if isinstance(extra, Meta) and extra.description:
            return extra.description
    if get_origin(plain) is Literal:
        return f"one of {', '.join(map(literal, get_args(plain)))}"
    if get_origin(plain) is tuple:
        return f"a list, each item {describe_type(get_args(plain)[0])}"
    if get_origin(plain) is dict:
        return f"a table, each value {describe_type(get_args(plain)[1])}"
    return _DESCRIPTIONS.get(plain, "a table")
