"""Long reads of the state as generators, which yield wherever their caller may pause them.

Such a read takes a function that returns the current view, since a view doesn't outlast a pause.
"""

from collections.abc import Generator
from typing import TypeVar

Result = TypeVar("Result")
Steps = Generator[None, None, Result]


def finish(steps: Steps[Result]) -> Result:
    """Run all steps of a read without a pause, and return its result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: Result = end.value
        return result
