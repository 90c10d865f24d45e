"""The one way in which a component of a peer or a gateway reports a fault that lasts.

A component has a `Problem` for each kind of fault. The status shows its messages while it lasts, and the log has one
line when it begins and one when it ends.
"""

import logging
from collections.abc import Callable, Iterable

Find = Callable[[], str | Iterable[str | None] | None]
"""A function that returns the present message or messages of a problem. None stands for no message."""


class Problem:
    """A named kind of fault, which is either present with a message, or absent.

    The component calls `set` and `clear`. If the fault follows from other state, it passes `find` instead, which is
    called whenever the problem is read. `log` is the component's logger, and `level` that of the line at the beginning.
    A component that logs each of its findings by itself chooses DEBUG.

    With `of_leader`, only the leader of a group knows the problem, and the other gateways report the leader's message.
    """

    def __init__(
        self,
        name: str,
        log: logging.Logger,
        find: Find | None = None,
        *,
        level: int = logging.WARNING,
        of_leader: bool = False,
    ) -> None:
        self.name = name
        self.of_leader = of_leader
        self._log = log
        self._find = find
        self._level = level
        self._messages: list[str] = []

    def set(self, message: str | None, *, log_prefix: str = "") -> None:
        """Record the present message, and log it if it is new. None clears the problem.

        `log_prefix` completes a message that needs the problem's name to be understood.
        """
        if message and [message] != self._messages:
            self._write(self._level, "%s", log_prefix + message)
        self._replace([message] if message else [])

    def clear(self) -> None:
        if self._messages:
            self._replace([])

    def messages(self) -> list[str]:
        """Return the present messages.

        Those from `find` are logged only when the problem begins, because they often contain counts or ages.
        """
        if self._find is not None:
            found = self._find()
            messages = list(filter(None, [found] if found is None or isinstance(found, str) else found))
            if messages and not self._messages:
                self._write(self._level, "%s", "; ".join(messages))
            self._replace(messages)
        return self._messages

    @property
    def text(self) -> str | None:
        """The present messages in one string, or None if the problem is absent."""
        return "; ".join(self.messages()) or None

    def __bool__(self) -> bool:
        """Return whether the problem is present."""
        return bool(self.messages())

    def _replace(self, messages: list[str]) -> None:
        if self._messages and not messages:
            was = "; ".join(self._messages)
            self._write(min(self._level, logging.WARNING), "the problem %r has ended (it was: %s)", self.name, was)
        self._messages = messages

    def _write(self, level: int, template: str, *arguments: str) -> None:
        self._log.log(level, template, *arguments, extra={"topic": self.name})


def messages_of(problems: Iterable[Problem]) -> list[str]:
    """Return the messages of all present problems, as the registry's status lists them."""
    return [message for problem in problems for message in problem.messages()]


def texts_by_name(problems: Iterable[Problem]) -> dict[str, str]:
    """Return the text of each present problem by its name, as a gateway's status shows them."""
    return {problem.name: text for problem in problems if (text := problem.text)}
