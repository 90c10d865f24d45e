"""Logging for long-running processes: its settings, the request log, and rate limits for repeated lines.

A line that repeats is written once, and then at a bounded rate. `raftreg.service.log_output` formats and writes it.
"""

from __future__ import annotations

import argparse
import logging
import threading
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal, get_args

from raftreg.service.log_output import BackgroundWriter, JsonLines, TextLines, notice

REPEAT_S = 300.0
"""How long repetitions of a log line are only counted, before the line is written again.

That is seldom enough for a problem that lasts for days, and often enough for an operator who has just tried a fix.
"""
LINES_MAX = 20
"""The most distinct lines that one logging statement in the code may write per `REPEAT_S`. Further lines are dropped.
The request log and lines with `STATE_CHANGE` are exempt. A statement that serves many workers or problems counts
separately for each, if its `extra` names that as the `topic`.
"""

STATE_CHANGE = {"state_change": True}
"""The logging `extra` for a line that reports a new state, such as "up" after "down". Such a line is never suppressed
as a repetition.
"""

FLOOD_S = 10.0
"""The period to which the rate limits `FAILURES_OF_CALLER_MAX` and `FAILURES_MAX` apply."""
FAILURES_OF_CALLER_MAX = 100
"""The most log lines per `FLOOD_S` for one caller's refused or failed requests: enough to debug a looping client."""
FAILURES_MAX = 1000
"""The most log lines per `FLOOD_S` for refused or failed requests, about 30 KB per second.

The limit applies once to all authenticated callers together, once to all other callers, and once to writes without
effect.
"""

Level = Literal["debug", "info", "warning", "error"]
Format = Literal["text", "json"]
Outcome = Literal["read", "served", "changed", "unchanged", "refused", "failed"]
"""How a request has ended, as the request log reports it.

`unchanged` means that a write has succeeded without effect, such as a dry run or a repetition.
`refused` means that it was invalid or not allowed; `failed`, that it could not be carried out or its transfer broke.
`served` means that another zone gets image data; that line is written before the transfer.
"""

_STDERR = 2
REQUESTS = logging.getLogger("request")
_LEVELS = {
    "read": logging.DEBUG,
    "served": logging.INFO,
    "changed": logging.INFO,
    "unchanged": logging.INFO,
    "refused": logging.WARNING,
    "failed": logging.WARNING,
}
# The log fields that identify a caller. The empty tuple stands for all callers that have no count of their own.
_Caller = tuple[tuple[str, object], ...]


@dataclass(frozen=True, slots=True)
class LogRules:
    """The table `[log]`: level and format of the log, which goes to standard error."""

    level: Level = "info"
    """Log level. With "info", each change has a line; so does each other write and each failed request, up to a
    rate limit. A gateway also logs each read by another zone. "warning" leaves out these reads and successful writes;
    "debug" adds all other reads.
    """
    format: Format = "text"
    """Format of the log lines. With "json", each line is a JSON object, for a log collector."""


class RepeatFilter(logging.Filter):
    """A log filter that passes a repeated line only once per `REPEAT_S`, with the number of suppressed repetitions."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._lock = threading.Lock()
        # By place in the code: when each line may be written again, and how often it was not.
        self._lines: dict[tuple[str, int, str], dict[str, list[float]]] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        if record.name == REQUESTS.name or getattr(record, "state_change", False):
            return True
        text = _repetition_key(record)
        now = self._clock()
        with self._lock:
            lines = self._lines.setdefault((record.pathname, record.lineno, getattr(record, "topic", "")), {})
            again_at, repetitions = lines.get(text, (now, 0))
            if again_at > now:
                lines[text][1] += 1
                return False
            for old in [line for line, (until, _) in lines.items() if until <= now]:
                del lines[old]
            if len(lines) >= LINES_MAX:
                return False
            lines[text] = [now + REPEAT_S, 0]
        if repetitions:
            record.msg = f"{record.getMessage()} (repeated {repetitions:.0f}×)"
            record.args = ()
        return True


def _repetition_key(record: logging.LogRecord) -> str:
    """Return the string by which repetitions of a log record are recognised.

    A record with an exception is identified by its template and by the exception's type and source line, so that a
    different request ID doesn't make it a new line.
    """
    error = record.exc_info[1] if record.exc_info else None
    if error is None or error.__traceback__ is None:
        return record.getMessage()
    *_, last = traceback.walk_tb(error.__traceback__)
    return f"{record.msg} {type(error).__name__} {last[0].f_code.co_filename}:{last[1]}"


class _RequestRecord(logging.LogRecord):
    """A cheap log record for requests. It copies the fields that are the same for all, instead of computing them."""

    _COMMON = vars(logging.LogRecord(REQUESTS.name, 0, "", 0, "", (), None))

    def __init__(self, level: int, message: str) -> None:
        vars(self).update(self._COMMON)
        self.levelno = level
        self.levelname = logging.getLevelName(level)
        self.msg = message
        self.created = time.time()
        self.msecs = self.created % 1 * 1000 // 1


def log_request(outcome: Outcome, message: str, fields: Mapping[str, object], *, is_error: bool = False) -> None:
    """Log the end of a request, or of work that a request has started. Fields that are None are left out.

    These lines never count as repetitions. `FloodFilter` limits the rate of failures and writes without effect.
    """
    level = logging.ERROR if is_error else _LEVELS[outcome]
    if REQUESTS.isEnabledFor(level):  # the logger itself would search the stack for a caller that is always the same
        record = _RequestRecord(level, message)
        record.fields = {"outcome": outcome, **fields}
        REQUESTS.handle(record)


class FloodFilter(logging.Filter):
    """A log filter that limits the lines for refusals, failures and writes without effect per `FLOOD_S`, and counts the
    dropped ones.

    Authenticated and anonymous callers have separate limits, since an anonymous caller can use any number of addresses.
    So do writes without effect, which would otherwise displace refusals.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._lock = threading.Lock()
        self._until = clock() + FLOOD_S
        # By the limit that applies: the lines that were passed, of each caller and in total.
        self._passed: defaultdict[str, Counter[_Caller]] = defaultdict(Counter)
        self._totals: Counter[str] = Counter()
        self._dropped: Counter[_Caller] = Counter()

    def filter(self, record: logging.LogRecord) -> bool:
        if record.name != REQUESTS.name:
            return True
        fields: Mapping[str, object] = getattr(record, "fields", {})
        outcome = fields.get("outcome")
        if outcome == "changed" or (record.levelno < logging.WARNING and outcome != "unchanged"):
            return True
        known = tuple((name, fields[name]) for name in ("user", "project", "certificate") if fields.get(name))
        caller = known or (("client", fields.get("client")),)
        limit = "authenticated" if known else "anonymous"
        if outcome == "unchanged":
            limit = "unchanged"
        with self._lock:
            passed = self._passed[limit]
            if passed[caller] >= FAILURES_OF_CALLER_MAX or self._totals[limit] >= FAILURES_MAX:
                self._dropped[caller if passed[caller] >= FAILURES_OF_CALLER_MAX else ()] += 1
                return False
            passed[caller] += 1
            self._totals[limit] += 1
        return True

    def notices(self) -> list[logging.LogRecord]:
        """Start the next rate-limit period if it is due, and return records that count the lines dropped in the last
        one.
        """
        with self._lock:
            if self._clock() < self._until:
                return []
            dropped = self._dropped
            self._dropped = Counter()
            self._until = self._clock() + FLOOD_S
            self._passed.clear()
            self._totals.clear()
        text = "lines of requests without effect were dropped, because there were too many in %g s"
        return [notice(text, FLOOD_S, dropped=count, **dict(caller)) for caller, count in dropped.items()]


def formatted(name: str, message: str) -> str:
    """Format a message for standard output like a log line, since most supervisors put both streams into one file."""
    record = logging.LogRecord(name, logging.INFO, "", 0, message, (), None)
    return next((handler.format(record) for handler in logging.getLogger().handlers), message)


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that override the table [log]."""
    parser.add_argument(
        "--log-level", choices=get_args(Level), help="lowest level to log; default: log.level of the configuration"
    )
    parser.add_argument(
        "--log-format", choices=get_args(Format), help="format of log lines; default: log.format of the configuration"
    )


def with_options(rules: LogRules, arguments: argparse.Namespace) -> LogRules:
    """Return the table [log] with the options of `add_options` applied."""
    return LogRules(arguments.log_level or rules.level, arguments.log_format or rules.format)


def set_up(rules: LogRules, process: str) -> None:
    """Send this process's log to standard error, unless logging is configured already. `process` is the name of its
    peer or gateway.
    """
    if logging.getLogger().handlers:  # it is part of another program
        return
    floods = FloodFilter()
    handler = BackgroundWriter(_STDERR, floods.notices)
    handler.setFormatter(JsonLines(process) if rules.format == "json" else TextLines(process))
    handler.addFilter(floods)
    handler.addFilter(RepeatFilter())
    logging.basicConfig(level=rules.level.upper(), handlers=[handler])
    logging.captureWarnings(True)
