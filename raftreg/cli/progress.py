"""Progress bars on stderr, if that is a terminal."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from rich.console import Console
from rich.progress import BarColumn, Progress, ProgressColumn, TaskProgressColumn, TextColumn, TimeRemainingColumn


def bars(*columns: ProgressColumn) -> Progress:
    """Return a context manager that displays several progress bars on stderr, and still allows other output."""
    console = Console(stderr=True)
    title = TextColumn("{task.description}", markup=False)
    return Progress(title, BarColumn(), *columns, console=console, transient=True, disable=not console.is_terminal)


@contextlib.contextmanager
def bar(title: str) -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar during the block, and yield a function that updates it with the work done and the total."""
    with bars(TaskProgressColumn(), TimeRemainingColumn()) as progress:
        task = progress.add_task(title, total=None)
        yield lambda done, total: progress.update(task, completed=done, total=max(1, total))
