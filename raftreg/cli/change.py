"""`raftreg change tail`: prints the changefeed."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import select
import signal
import stat
import sys
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any

from raftreg import config, errors
from raftreg.cli.connection import CURSOR_GONE, DONE, Commands, add_command, add_noun, client, count, format_time
from raftreg.client.client import Client
from raftreg.protocol import wire
from raftreg.protocol.feed_filter import KINDS, FeedFilter
from raftreg.protocol.feed_messages import Changed, ImageGone
from raftreg.service import mistakes
from raftreg.service.printing import printable
from raftreg.service.project_ids import admitted_ids
from raftreg.state.validators.image_rules import VISIBILITIES

_EXAMPLES = """\
  raftreg change tail                              changes from now on
  raftreg change tail --after 1.4711               changes after that cursor
  raftreg change tail --json | jq -c 'select(.kind == "image") | [.cursor, .op, .uuid, .actor.user]'
  raftreg change tail --json --kind image --tenant 8ac1f0e4 --visibility shared
  raftreg change tail --json --after "$(cat cursor)" | while read -r change; do
      handle "$change" && jq -r .cursor <<< "$change" > cursor; done
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "change", summary, _EXAMPLES)
    tail = add_command(
        verbs,
        "tail",
        "print each change once, in order, until SIGINT, SIGTERM or a closed pipe",
        _tail,
        description="Each change is a line, or with --json an object with a `cursor`, from which --after continues. "
        "If an image does not match the filter any more, it is printed as gone. The last cursor is printed to stderr "
        "at the end. While no peer responds, the command waits. Exit status 4 if changes after the cursor were "
        "removed: read all images again.",
    )
    tail.add_argument(
        "--after", metavar="CURSOR", help="start after this cursor, EPOCH.REVISION; default: the latest change"
    )
    tail.add_argument("--count", type=count, metavar="N", help="exit after N changes")
    tail.add_argument(
        "--kind", action="append", default=[], choices=KINDS, help="only changes of this kind; may be repeated"
    )
    tail.add_argument(
        "--tenant",
        action="append",
        default=[],
        metavar="PROJECT",
        help="only images that this project owns or sees, and its quota; other kinds are not filtered; may be repeated",
    )
    tail.add_argument(
        "--visibility",
        action="append",
        default=[],
        choices=VISIBILITIES,
        help="only images with this visibility; other kinds are not filtered; may be repeated",
    )


def _tail(arguments: argparse.Namespace) -> int:
    if arguments.after is not None:
        wire.parse_cursor(arguments.after)
    return asyncio.run(_follow(arguments))


async def _follow(arguments: argparse.Namespace) -> int:
    output = _Output(sys.stdout.fileno())
    feed = _Tail(arguments.after)
    task = asyncio.current_task()
    assert task is not None
    with output.ended_by(task):
        try:
            async with client(arguments) as registry:
                await feed.run(registry, output, _wanted(arguments), as_json=arguments.json, count=arguments.count)
        except (_Ended, asyncio.CancelledError, BrokenPipeError):
            pass
        except errors.Gone as gone:
            print(f"raftreg: {_resync_message(gone)}", file=sys.stderr)
            return CURSOR_GONE
    if feed.cursor is not None:
        print(f"raftreg: continue with --after {feed.cursor}", file=sys.stderr)
    return DONE


def _wanted(arguments: argparse.Namespace) -> FeedFilter:
    tenants_max = config.Limits().feed_filter_values_max
    with mistakes.printed("raftreg"):
        tenants = admitted_ids("--tenant", arguments.tenant, fits=lambda ids: len(set(ids)) <= tenants_max)
    return FeedFilter(frozenset(arguments.kind), frozenset(tenants), frozenset(arguments.visibility))


def _resync_message(gone: errors.Gone) -> str:
    """Return the error message for a cursor that is no longer valid, with instructions to resync."""
    cursor = gone.details.get("cursor")
    then = f", then follow with --after {cursor}" if cursor else ""
    return (
        f"{gone.message}. The changes since the cursor are incomplete: read all images again "
        f"(raftreg image list, or GET {wire.PREFIX}/bootstrap){then} [{gone.code}]"
    )


class _Tail:
    """Prints the changefeed, and tracks the `cursor` up to which it has printed.

    Without an initial cursor, it starts after the latest change.
    """

    def __init__(self, cursor: str | None) -> None:
        self.cursor = cursor

    async def run(
        self, registry: Client, output: _Output, wanted: FeedFilter, *, as_json: bool, count: int | None
    ) -> None:
        # This fails if the cluster can't be reached at the start. Later, the feed waits for it.
        status = await registry.status()
        self.cursor = self.cursor or f"{status['epoch']}.{status['revision']}"
        left = count
        async with contextlib.aclosing(registry.changes(self.cursor, wanted=wanted)) as messages:
            async for message in messages:
                if message["type"] not in ("change", "gone"):
                    self.cursor = message["cursor"]  # a heartbeat advances over changes that the filter excludes
                    continue
                output.write(wire.to_json(message) if as_json else _line(message).encode())
                self.cursor = message["cursor"]
                left = None if left is None else left - 1
                if left == 0:
                    return


class _Ended(BaseException):
    """Raised to stop `change tail` when a signal arrives before or during a wait for its output."""


class _Output:
    """The unbuffered output of `change tail`, which a signal can interrupt even while the reader does not read.

    A signal never interrupts it after the last byte of a line, so the cursor advances exactly over complete lines.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._waiting = self._ended = False

    def write(self, line: bytes) -> None:
        """Write `line` and a line feed. Raises BrokenPipeError, or _Ended if a signal arrives while it waits."""
        rest = memoryview(line + b"\n")
        while rest:
            self._wait()
            # A writable pipe accepts at least this many bytes without blocking.
            rest = rest[os.write(self._descriptor, rest[: select.PIPE_BUF]) :]

    def _wait(self) -> None:
        self._waiting = True
        try:
            if self._ended:
                raise _Ended
            select.select([], [self._descriptor], [])
        finally:
            self._waiting = False

    @contextlib.contextmanager
    def ended_by(self, task: asyncio.Task[Any]) -> Iterator[None]:
        """Cancel `task` on SIGINT and SIGTERM, and when the reader closes the pipe."""
        loop = asyncio.get_running_loop()

        def end(_number: int = 0, _frame: FrameType | None = None) -> None:
            self._ended = True
            # Python resumes `select` after a signal unless the handler raises an exception.
            if self._waiting:
                raise _Ended
            loop.call_soon_threadsafe(task.cancel)

        before = {number: signal.signal(number, end) for number in (signal.SIGINT, signal.SIGTERM)}
        watched = stat.S_ISFIFO(os.fstat(self._descriptor).st_mode)
        if watched:
            loop.add_reader(self._descriptor, end)
        try:
            yield
        finally:
            if watched:
                loop.remove_reader(self._descriptor)
            for number, handler in before.items():
                signal.signal(number, handler)


def _line(change: Changed | ImageGone) -> str:
    """Format a change as a line of text."""
    if change["type"] == "gone":
        return f"{change['cursor']} gone from the filter: number {change['number']} uuid {change['uuid']}"
    fields: Mapping[str, Any] = change
    names = ("number", "uuid", "zone", "gateway", "session", "block", "name")
    subject = [f"{name} {_format_field(fields[name])}" for name in names if fields.get(name) is not None]
    changed = [f"({', '.join(fields['changed'])})"] if fields.get("changed") else []
    actor: Mapping[str, Any] = change["actor"]
    by = [f"{name} {actor[name]}" for name in ("user", "project", "gateway", "peer") if actor.get(name)]
    words = [change["cursor"], format_time(change["time"]), change["op"], *subject, *changed]
    if by:
        words += ["by", *by]
    return printable(" ".join(words))


def _format_field(value: Any) -> str:
    """Format a field of a change for printing: a zone as its name, an ID block as its range, other values as they
    are.
    """
    if isinstance(value, dict):
        return str(value["zone"] if "gateways" in value else f"{value['first']} to {value['last']}")
    return str(value)
