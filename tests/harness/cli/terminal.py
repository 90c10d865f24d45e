"""Answers to the questions of a command that runs in the test's process."""

import io


class _Terminal(io.StringIO):
    def isatty(self):
        return True


def type_at_terminal(monkeypatch, *lines):
    """Make standard input a terminal at which the user types `lines`, and then Ctrl-D."""
    monkeypatch.setattr("sys.stdin", _Terminal("".join(f"{line}\n" for line in lines)))
