"""Formats log records, and writes them to standard error without blocking the process.

Messages and fields contain input from clients. No line has control characters, or the credentials or query of a URL.
"""

from __future__ import annotations

import logging
import os
import re
import select
import threading
import time
from collections.abc import Callable, Mapping

import orjson

BUFFER_BYTES_MAX = 8 << 20
"""The size of the buffer for unwritten log lines: several seconds at peak load. Further lines are dropped and
counted.
"""
FIELD_CHARS_MAX = 1000
"""The length to which the values of log fields are truncated. An error message with its cause has a few hundred
characters.
"""
# The pause after each write, so that a busy process writes many lines at once.
_PAUSE_S = 0.02
# How often the counts of dropped lines are polled while nothing is logged.
_IDLE_S = 1.0
# How long an exiting process waits for its last lines to be written.
_FLUSH_S = 1.0

_HIDDEN = "[hidden]"
_URL = re.compile(r"(?<=\w://)\S+")
_PARAMETER = re.compile(r"(?<=[?&])[\w.%-]+=\S+")
_PORT = re.compile(r"\d{0,5}\W*")
# Matches a value that needs no quoting or escaping, as most values do.
_is_plain = re.compile(rf"[\w./@+-]{{1,{FIELD_CHARS_MAX}}}", re.ASCII).fullmatch
_is_phrase = re.compile(rf"[\w./@+ -]{{1,{FIELD_CHARS_MAX}}}", re.ASCII).fullmatch
_ESCAPES = {code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160))} | {0x2028: "\\u2028", 0x2029: "\\u2029"}


def without_secrets(text: str) -> str:
    """Return the text with the user, password and query of every URL hidden."""
    if "://" in text:
        text = _URL.sub(_public_part, text)
    return _PARAMETER.sub(_HIDDEN, text) if "=" in text else text


def _public_part(match: re.Match[str]) -> str:
    """Return the matched part of a URL, after its scheme, with credentials and query hidden.

    If the URL is ambiguous, all of it is hidden: a password may contain any character, and a message may have truncated
    the URL in the middle of the password.
    """
    place, *query = re.split("[?#]", match[0], maxsplit=1)
    _, at_sign, place = place.rpartition("@")
    host = place.partition("/")[0].rpartition("]")[2]
    if (query and "@" in query[0]) or not _PORT.fullmatch(host.partition(":")[2]):
        return _HIDDEN
    hidden_user = f"{_HIDDEN}@" if at_sign else ""
    hidden_query = f"?{_HIDDEN}" if query else ""
    return f"{hidden_user}{place}{hidden_query}"


def _printable(text: str) -> str:
    """Escape control characters and surrogates. Header bytes that are not UTF-8 arrive as unencodable surrogates."""
    return text if text.isprintable() else text.translate(_ESCAPES).encode(errors="backslashreplace").decode()


def _cleaned(value: str) -> str:
    return _printable(without_secrets(value[:FIELD_CHARS_MAX]))


def _quoted(value: str) -> str:
    return f'"{value}"' if _is_phrase(value) else orjson.dumps(_cleaned(value)).decode()


def _joined(value: object) -> object:
    """Return a list as one word. Its items are not cleaned or truncated, so they must be validated identifiers."""
    return ",".join(map(str, value)) if type(value) is list else value


def _fields(record: logging.LogRecord) -> dict[str, object]:
    given: Mapping[str, object] = getattr(record, "fields", {})
    return {
        name: value if not isinstance(value, str) or _is_plain(value) else _cleaned(value)
        for name, value in given.items()
        if value is not None
    }


class TextLines(logging.Formatter):
    """Formats log records as `TIME PROCESS LEVEL LOGGER: MESSAGE name=value ...`, with tracebacks indented below."""

    def __init__(self, process: str) -> None:
        super().__init__()
        self._process = process
        self._date = -1, ""  # the second of the last line, and its text

    def format(self, record: logging.LogRecord) -> str:
        second = int(record.created)
        message = _printable(without_secrets(record.getMessage()))
        if second != self._date[0]:
            self._date = second, self.formatTime(record, self.default_time_format)
        words = [
            f"{name}={_quoted(value) if isinstance(value, str) and not _is_plain(value) else _joined(value)}"
            for name, value in getattr(record, "fields", {}).items()
            if value is not None
        ]
        start = f"{self._date[1]},{int(record.msecs):03d} {self._process} {record.levelname} {record.name}: {message}"
        line = " ".join([start, *words])
        return "\n    ".join([line, *_traceback(self, record)]) if record.exc_info else line


class JsonLines(logging.Formatter):
    """Formats log records as one JSON object per line, with the time in UTC."""

    def __init__(self, process: str) -> None:
        super().__init__()
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        line = {
            "time": f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(record.created))}.{record.msecs:03.0f}Z",
            "process": self._process,
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": _printable(without_secrets(record.getMessage())),
            **_fields(record),
        }
        if record.exc_info:
            line["traceback"] = "\n".join(_traceback(self, record))
        return orjson.dumps(line, default=str).decode()


def _traceback(formatter: logging.Formatter, record: logging.LogRecord) -> list[str]:
    if not record.exc_info or record.exc_info[0] is None:
        return []
    return [_printable(line) for line in without_secrets(formatter.formatException(record.exc_info)).split("\n")]


class BackgroundWriter(logging.Handler):
    """A log handler that writes to a file descriptor in its own thread, so that logging never waits for the
    destination.

    Lines are dropped and counted if the buffer is full or the write fails. The count is logged when the destination
    accepts lines again. `notices` is polled for further records to write, such as counts.
    """

    def __init__(
        self,
        descriptor: int,
        notices: Callable[[], list[logging.LogRecord]] = list,
        bytes_max: int = BUFFER_BYTES_MAX,
    ) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._notices = notices
        self._bytes_max = bytes_max
        self._changed = threading.Condition()
        self._lines: list[bytes] = []
        # The size of the lines that wait or are being written.
        self._bytes = 0
        self._lost = 0
        self._has_partial_line = False
        self._is_closed = False
        threading.Thread(target=self._run, name="log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = self._line(record)
        except Exception as error:  # the standard handler would write to the destination itself
            line = self._line(
                notice("the log message from %s:%d can't be formatted: %r", record.pathname, record.lineno, error)
            )
        with self._changed:
            if self._bytes + len(line) > self._bytes_max:
                self._lost += 1
                return
            self._lines.append(line)
            self._bytes += len(line)
            if len(self._lines) == 1:
                self._changed.notify_all()

    def _line(self, record: logging.LogRecord) -> bytes:
        return f"{self.format(record)}\n".encode()

    def flush(self) -> None:
        """Wait until the buffered lines are written, but at most `_FLUSH_S`, since the destination may be blocked."""
        with self._changed:
            self._changed.wait_for(lambda: not self._bytes, _FLUSH_S)

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        super().close()

    def _run(self) -> None:
        while not self._is_closed:
            for record in self._notices():
                self.emit(record)
            with self._changed:
                self._changed.wait_for(lambda: self._lines or self._is_closed, _IDLE_S)
                lines = self._lines
                self._lines = []
            data = b"".join(lines)
            unwritten = self._write(data)
            with self._changed:
                lost = self._lost + unwritten
                self._lost = 0
            if lost and not self._write(self._line(_loss(lost))):
                lost = 0
            with self._changed:
                self._lost += lost
                self._bytes -= len(data)
                self._changed.notify_all()
            time.sleep(_PAUSE_S)

    def _write(self, data: bytes) -> int:
        """Write `data` to the descriptor, and return how many of its lines were not written.

        If an earlier failure has left a partial line, that line is terminated first.
        """
        start = written = 0
        if data and self._has_partial_line:
            data = b"\n" + data
            start = 1
        while written < len(data):
            try:
                written += os.write(self._descriptor, memoryview(data)[written:])
            except BlockingIOError:
                select.select([], [self._descriptor], [])
            except OSError:
                break
        if written:
            self._has_partial_line = not data.endswith(b"\n", 0, written)
        rest = data[max(start, written) :]
        return rest.count(b"\n") - rest.count(b"\n ")  # a traceback belongs to its line


def notice(message: str, *arguments: object, **fields: object) -> logging.LogRecord:
    """Return a warning record about the logging itself, such as a count of dropped lines."""
    record = logging.LogRecord("raftreg.service.logs", logging.WARNING, "", 0, message, arguments, None)
    record.fields = fields
    return record


def _loss(lines: int) -> logging.LogRecord:
    return notice("lines were dropped, because the destination of the log was blocked or full", dropped=lines)
