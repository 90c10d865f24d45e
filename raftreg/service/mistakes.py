"""Reports mistakes in hand-written configuration files: errors, which prevent a start, and warnings, which don't.

Each is a sentence that begins with the full key, like `images.listen` or `tokens[2].roles`. Lists count from 1. The
code that reads a file adds the file's name and the key's line.
"""

from __future__ import annotations

import difflib
import functools
import logging
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from pathlib import Path

logger = logging.getLogger(__name__)

_KEY_CHARS_MAX = 300
_warnings: ContextVar[list[str] | None] = ContextVar("warnings", default=None)


class ConfigError(Exception):
    """The configuration can't be used. `problems` has a sentence for each mistake: full key, what is wrong, remedy."""

    def __init__(self, *problems: str) -> None:
        super().__init__("\n".join(problems))
        self.problems = problems


class _Located(str):
    """A message that already starts with its file's name, so that an including file doesn't add its own name."""


def with_location(file: Path | None, line: int | None, sentence: str) -> str:
    """Return the message prefixed with `FILE:LINE:`, as far as these are known and the message has no such prefix
    yet.
    """
    if file is None or isinstance(sentence, _Located):
        return sentence
    return _Located(f"{file}:{line}: {sentence}" if line else f"{file}: {sentence}")


def warn(sentence: str) -> None:
    """Pass a configuration warning to the enclosing `collected`, `logged` or `printed` block, or drop it if there is
    none.
    """
    if (warnings := _warnings.get()) is not None:
        warnings.append(sentence)


@contextmanager
def collected(report: Callable[[str], object] = lambda sentence: None) -> Iterator[list[str]]:
    """Collect the block's configuration warnings in the yielded list.

    When the block ends, even by an exception, duplicates are removed and `report` is called for each warning.
    """
    warnings: list[str] = []
    token = _warnings.set(warnings)
    try:
        yield warnings
    finally:
        _warnings.reset(token)
        warnings[:] = dict.fromkeys(warnings)
        for sentence in warnings:
            report(sentence)


def log(*warnings: str) -> None:
    for sentence in warnings:
        logger.warning("%s", sentence)


def logged() -> AbstractContextManager[list[str]]:
    """Return a context manager that logs the configuration warnings of its block."""
    return collected(log)


def printed(program: str) -> AbstractContextManager[list[str]]:
    """Return a context manager that prints the configuration warnings of its block to standard error."""
    return collected(lambda sentence: print(f"{program}: warning: {sentence}", file=sys.stderr))


@contextmanager
def in_file(file: Path, lines: Callable[[], Mapping[str, int]]) -> Iterator[None]:
    """Add file and line to the errors and warnings of the block. `lines` returns the line of each key."""
    known = functools.cache(lines)

    def located(sentence: str) -> str:
        keys = [sentence[: end.start()] for end in re.finditer(r"[ :.\[]", sentence[:_KEY_CHARS_MAX])]
        line = next((known()[key] for key in reversed(keys) if key in known()), None)
        return with_location(file, line, sentence)

    try:
        with collected(lambda sentence: warn(located(sentence))):
            yield
    except ConfigError as error:
        raise ConfigError(*map(located, error.problems)) from None


@contextmanager
def guesses_explained() -> Iterator[None]:
    """Add a caveat to a ConfigError that suggests a word. A suggestion is wrong for a word that a release removed."""
    try:
        yield
    except ConfigError as error:
        if "did you mean" not in str(error):
            raise
        caveat = "suggestions go by spelling only: for what an earlier release accepted, follow CHANGELOG.md instead"
        raise ConfigError(*error.problems, caveat) from None


def nearest(word: str, known: Iterable[str], likeness: float = 0.6) -> str | None:
    """Return the known word that is most similar to the misspelt `word`, or None.

    A candidate must have a similarity of at least `likeness` (0 to 1), or the same letters in another order.
    """
    by_lower = {name.lower(): name for name in known}
    swapped = [name for name in by_lower if sorted(name) == sorted(word.lower())]
    matches = difflib.get_close_matches(word.lower(), swapped or by_lower, n=1, cutoff=0 if swapped else likeness)
    return by_lower[matches[0]] if matches else None


def advice(word: str, known: Iterable[str]) -> str:
    """Return a hint for an unknown word: "did you mean …?", or the list of known words if none is similar."""
    names = sorted(known)
    near = nearest(word, names)
    return f"did you mean {near}?" if near else f"known are: {', '.join(names)}"
