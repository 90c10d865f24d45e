"""Checks the product's background work: it rejects hand-written task loops, and two workers with one name.

A task loop is a loop in a coroutine that only an exception ends, or that sleeps until it is told to stop.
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
    "raftreg/api/heartbeats.py:_serve_messages",
    "raftreg/links/from_observer.py:_dial_forever",
    "raftreg/links/pulse.py:_dial_forever",
    "raftreg/links/voters.py:_dial_forever",
    # It has a thread of its own, and must work while the event loop is blocked.
    "raftreg/links/pulse.py:_run",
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
                if isinstance(node, _LOOPS) and (
                    (_is_endless(node) and not _has_exit(node)) or _polls_until_stop(node)
                ):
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


def _polls_until_stop(loop: ast.AST) -> bool:
    if not isinstance(loop, ast.While) or "stop" not in ast.unparse(loop.test):
        return False
    return any(isinstance(node, ast.Call) and ast.unparse(node.func).endswith("sleep") for node in ast.walk(loop))


def worker_names(source: str) -> Iterator[tuple[str, int]]:
    """Yield each literal name that a module gives to a worker, with its line number.

    A mapping that is passed straight to `Runner.start` is left out, because no other is merged with it.
    """
    nodes = list(ast.walk(ast.parse(source)))
    calls = [node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(".start")]
    started = [argument for call in calls for argument in call.args]
    for node in nodes:
        entries: list[tuple[ast.expr | None, ast.expr]] = []
        if isinstance(node, ast.Dict) and node not in started:
            entries = list(zip(node.keys, node.values, strict=True))
        elif isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Subscript):
            entries = [(node.targets[0].slice, node.value)]
        for key, value in entries:
            is_worker = isinstance(value, ast.Call) and ast.unparse(value.func).lower().endswith("worker")
            if is_worker and isinstance(key, ast.Constant):
                yield str(key.value), key.lineno


def _mistakes(root: Path, package: str) -> Iterator[str]:
    named: dict[str, str] = {}
    for path in sorted((root / package).rglob("*.py")):
        file = path.relative_to(root).as_posix()
        source = path.read_text(encoding="utf-8")
        for name, line in task_loops(source):
            if f"{file}:{name}" not in ALLOWED:
                yield f"{file}:{line}: `{name}` is a task loop; make it a worker, as CONTRIBUTING.md describes"
        for name, line in worker_names(source):
            if name in named:
                yield f"{file}:{line}: {named[name]} has a worker {name!r} too, and only one would run; rename yours"
            named[name] = f"{file}:{line}"


def main(root: Path = ROOT) -> int:
    """Print each mistake, and return 1 if there is one."""
    mistakes = [mistake for package in PRODUCT for mistake in _mistakes(root, package)]
    print("\n".join(mistakes) or "no task loops, no duplicate names")
    return 1 if mistakes else 0


if __name__ == "__main__":
    sys.exit(main())
