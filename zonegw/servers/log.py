"""The log of `zonegw server`, on standard error. Each line names the server that its thread works on."""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from raftreg.service.log_output import TextLines

log = logging.getLogger("zonegw.servers")
_subject: ContextVar[dict[str, str]] = ContextVar("subject")


@contextmanager
def working_on(**fields: str) -> Iterator[None]:
    """Add `fields`, such as `server`, to the lines that this thread logs inside the block."""
    previous = _subject.set(fields)
    try:
        yield
    finally:
        _subject.reset(previous)


@contextmanager
def logging_to_stderr(command: str, *, debug: bool) -> Iterator[None]:
    """Print the log during the block. `debug` adds read requests and tracebacks.

    The loggers of libraries stay off, because they print request bodies, which can hold secrets.
    """
    handler = _StderrHandler()
    handler.setFormatter(TextLines(command))
    log.setLevel(logging.DEBUG if debug else logging.INFO)
    log.addHandler(handler)
    try:
        yield
    except BaseException:
        log.debug("the command has ended with an error", exc_info=True)
        raise
    finally:
        log.removeHandler(handler)


class _StderrHandler(logging.Handler):
    """A log handler that looks up `sys.stderr` for each line, because a progress bar replaces that stream."""

    def emit(self, record: logging.LogRecord) -> None:
        vars(record)["fields"] = _subject.get({}) | getattr(record, "fields", {})
        try:
            sys.stderr.write(f"{self.format(record)}\n")
        except OSError:
            self.handleError(record)
