"""Rejects hand-written task loops in the product. Background work is a `raftreg.service.workers.Worker`.

A task loop is a loop in a coroutine that nothing but an exception ends.
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PRODUCT = ("raftreg", "zonegw")

ALLOWED = {
    # Each is the one endless step of a worker, because its timing is part of a protocol.
    "zonegw/sync/drainer.py:run",
    "zonegw/sync/feed_consumer.py:run",
    "zonegw/sync/uplink.py:run_heartbeats",
    # Each lives as long as one connection is wanted, and not as long as the process.
    "raftreg/links/from_observer.py:_dial_forever",
    "raftreg/links/pulse.py:_dial_forever",
    "raftreg/links/voters.py:_dial_forever",
}
"""The coroutines that may have a task loop, as FILE:NAME."""

_ENDLESS_ITERATORS = ("count", "cycle")
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_LOOPS = (ast.While, ast.For, ast.AsyncFor)


def task_loops(source: str) -> Iterator[tuple[str, int]]:
    """Yield the coroutine's name and the line number of each task loop in a module."""
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, ast.AsyncFunctionDef):
            for node in _within(function, _FUNCTIONS):
                if isinstance(node, _LOOPS) and _is_endless(node) and not _has_exit(node):
                    yield function.name, node.lineno


def _within(parent: ast.AST, closed: tuple[type[ast.AST], ...]) -> Iterator[ast.AST]:
    """Yield the nodes below `parent`, but none below a node of a `closed` type."""
    for node in ast.iter_child_nodes(parent):
        yield node
        if not isinstance(node, closed):
            yield from _within(node, closed)


def _is_endless(loop: ast.While | ast.For | ast.AsyncFor) -> bool:
    if isinstance(loop, ast.While):
        return isinstance(loop.test, ast.Constant)
    return isinstance(loop.iter, ast.Call) and ast.unparse(loop.iter.func).rpartition(".")[2] in _ENDLESS_ITERATORS


def _has_exit(loop: ast.AST) -> bool:
    """Return whether the loop has a `break` of its own, returns, or yields to a caller that can end it."""
    has_break = any(isinstance(node, ast.Break) for node in _within(loop, (*_FUNCTIONS, *_LOOPS)))
    return has_break or any(isinstance(node, ast.Return | ast.Yield) for node in _within(loop, _FUNCTIONS))


def main(root: Path = ROOT) -> int:
    """Print each task loop that is not in ALLOWED, and return 1 if there is one."""
    found = [
        (path.relative_to(root).as_posix(), name, line)
        for package in PRODUCT
        for path in sorted((root / package).rglob("*.py"))
        for name, line in task_loops(path.read_text(encoding="utf-8"))
    ]
    rejected = [(file, name, line) for file, name, line in found if f"{file}:{name}" not in ALLOWED]
    for file, name, line in rejected:
        print(f"{file}:{line}: `{name}` is a task loop; make it a worker (CONTRIBUTING.md, Add a background task)")
    if not rejected:
        print(f"{len(found)} loops are allowed")
    return 1 if rejected else 0


if __name__ == "__main__":
    sys.exit(main())
