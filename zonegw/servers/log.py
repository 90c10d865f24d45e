"""The log of `zonegw server`, on standard error. Each line names the server that its thread works on."""

import logging
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from raftreg.service.log_output import TextLines

log = logging.getLogger("zonegw.servers")
_subject: ContextVar[dict[str, str]] = ContextVar("subject")
_unanswered: dict[int, tuple[str, dict[str, str]]] = {}
"""The change that each thread has requested without a response so far, with the thread's log fields."""


@contextmanager
def working_on(**fields: str) -> Iterator[None]:
    """Add `fields`, such as `server`, to the lines that this thread logs inside the block."""
    previous = _subject.set(fields)
    try:
        yield
    finally:
        _subject.reset(previous)


@contextmanager
def awaiting_response(request: str) -> Iterator[None]:
    """Remember a change during the block, so that it is logged even if the command is interrupted meanwhile."""
    _unanswered[threading.get_ident()] = request, _subject.get({})
    try:
        yield
    finally:
        del _unanswered[threading.get_ident()]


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
        for request, fields in _unanswered.copy().values():
            log.warning("%s: no response yet, so its effect is unknown", request, extra={"fields": fields})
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
