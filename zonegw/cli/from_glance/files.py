"""Locates Glance's configuration files as Glance does, even if it runs in a container and sees them under other
paths.
"""

import configparser
import os
from collections.abc import Sequence
from pathlib import Path

from oslo_config import cfg

from raftreg.service import handwritten_files
from raftreg.service.causes import cause_of
from raftreg.service.mistakes import ConfigError, with_location

_USUAL = Path("/etc/glance")
_MAIN = "glance-api.conf"
_OF_OTHER_PROGRAMS = ("glance-cache", "glance-manage", "glance-scrubber", "glance-registry", "rootwrap", "logging")


def text_of(file: Path) -> str:
    """Read one of Glance's files as text. Raises ConfigError."""
    try:
        return handwritten_files.read_text(file)
    except OSError as error:
        raise ConfigError(f"a file of Glance can't be read: {cause_of(error)}") from None


def files_in(directory: Path, suffix: str = "") -> list[Path]:
    """Return a directory's non-hidden files that end in `suffix`, sorted as oslo's libraries read them. Raises
    ConfigError.
    """
    try:
        files = sorted(path for path in directory.iterdir() if path.name.endswith(suffix) and not path.is_dir())
    except OSError as error:
        raise ConfigError(f"a directory of Glance can't be read: {cause_of(error)}") from None
    return [path for path in files if not path.name.startswith(".")]


def sections_in(file: Path, parser: configparser.RawConfigParser | None = None) -> dict[str, dict[str, str]]:
    """Parse an INI file that Glance reads with Python's configparser into {section: {name: value}}. Raises
    ConfigError.
    """
    parser = configparser.ConfigParser() if parser is None else parser
    try:
        parser.read_string(text_of(file))
        return {name: dict(parser[name]) for name in parser.sections()}
    except configparser.Error as error:
        line = getattr(error, "lineno", None) or getattr(error, "errors", [[None]])[0][0]
        problem = "write each [SECTION] and each NAME = VALUE once, and %% for a percent sign"
        raise ConfigError(with_location(file, line, problem)) from None


class Files:
    """Locates Glance's configuration files, starting from the paths given with `--from-glance`.

    `home` is the directory that Glance sees as /etc/glance. `read` lists the files with options; later files override
    earlier ones. `guesses` describes the choices that may differ from the running Glance's. The constructor raises
    ConfigError.
    """

    def __init__(self, given: Sequence[Path]) -> None:
        given = [path.absolute() for path in given]
        first, *more = given
        self.home = first if os.path.isdir(first) else first.parent
        if self.home.name.endswith(".conf.d"):
            self.home = self.home.parent
            first = self.home
            more = given
        self.guesses: list[str] = []
        self._found: set[Path] = set()
        # A container's files are either a copy of its directory tree, or in one directory with Kolla's config.json.
        is_tree = self.home != _USUAL and self.home.parts[-2:] == _USUAL.parts[-2:]
        self._root = self.home.parents[1] if is_tree else None
        self._is_kolla = os.path.exists(self.home / "config.json")
        self._is_moved = is_tree or self._is_kolla
        if first == self.home and os.path.exists(first / _MAIN):
            first /= _MAIN
        self._directories = [*filter(os.path.isdir, more), *(path.parent for path in reversed(more)), self.home]
        places = [*self.beside("glance.conf", "glance-image-import.conf"), first, *self._conf_dirs(first), *more]
        found = []
        for place in places:
            found += files_in(place, ".conf") if os.path.isdir(place) else [place]
        self.read = list(dict.fromkeys(reversed(found)))[::-1]
        if self.beside("glance.conf") and self.home / "glance.conf" not in given:
            self.guesses.append("glance.conf was read, as by the program glance-api; a WSGI server doesn't read it")

    def beside(self, *names: str) -> list[Path]:
        return [self.home / name for name in names if os.path.exists(self.home / name)]

    def _conf_dirs(self, main: Path) -> list[Path]:
        by_oslo = {path.name: path for path in map(Path, cfg.find_config_dirs("glance", "glance-api"))}
        directories = []
        for name in dict.fromkeys(("glance.conf.d", f"{_MAIN}.d", f"{main.name}.d")):
            beside = self.beside(name)
            directories += beside
            other = by_oslo.get(name)
            if not beside and other and not (self._is_moved and other.is_relative_to("/etc")):
                self.guesses.append(f"{other} was read, as by a Glance that runs on this machine")
                directories.append(other)
        return directories

    def find(self, name: str) -> Path | None:
        """Return the local path of a file or directory that Glance's configuration calls `name`, or None if it is not
        found.
        """
        path = Path(name)
        if path.is_absolute():
            exact = [path]
            beside = [self.home.joinpath(*path.parts[start:]) for start in range(1, len(path.parts))]
            in_tree = [self._root / path.relative_to(path.anchor)] if self._root else []
            is_inside = self._is_kolla or (path.is_relative_to(_USUAL) and not self.home.is_relative_to(_USUAL))
            places = [*in_tree, *(beside if is_inside else []), path, *beside]
        else:
            exact = [directory / path for directory in self._directories]
            places = [*exact, *([] if self._is_moved else [_USUAL / path])]
        if found := next(filter(os.path.exists, places), None):
            self._found.add(found)
            if found not in exact:
                self.guesses.append(f"{found} was used in place of {name}")
        return found

    def unread(self) -> list[Path]:
        """Return the unused .conf files in `home`, which Glance would read if it were started with --config-dir. Files
        of other programs, such as glance-scrubber, are left out.
        """
        beside = files_in(self.home, ".conf") if os.path.exists(self.home / _MAIN) else []
        return [
            file for file in beside if file not in (*self.read, *self._found) and file.stem not in _OF_OTHER_PROGRAMS
        ]
