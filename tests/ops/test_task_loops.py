"""`make check` rejects hand-written task loops."""

import textwrap

import pytest

from ops.dev import check, task_loops


@pytest.mark.parametrize(
    ("body", "is_rejected"),
    [
        ("while True:\n    await sleep(1)", True),
        ("for _ in itertools.count():\n    await sleep(1)", True),
        ("while True:\n    for row in rows:\n        break\n    await sleep(1)", True),
        ("while True:\n    def inner():\n        return 1\n    await sleep(1)", True),
        ("while True:\n    if await poll():\n        return", False),
        ("while True:\n    if await poll():\n        break", False),
        ("while True:\n    yield await read()", False),
        ("while rows:\n    await send(rows.pop())", False),
    ],
)
def test_a_loop_is_rejected_if_nothing_ends_it(tmp_path, capsys, body, is_rejected):
    (tmp_path / "zonegw").mkdir()
    (tmp_path / "zonegw" / "tidy.py").write_text(f"async def run():\n{textwrap.indent(body, '    ')}\n")
    assert task_loops.main(tmp_path) == int(is_rejected)
    assert ("zonegw/tidy.py:2: `run` is a task loop" in capsys.readouterr().out) is is_rejected


def test_each_allowed_loop_exists():
    for place in task_loops.ALLOWED:
        file, name = place.split(":")
        assert name in dict(task_loops.task_loops((task_loops.ROOT / file).read_text())), place


def test_make_check_looks_for_task_loops():
    assert ("-m", task_loops.__name__) in [tool.arguments for tool in check.tools(check.ROOT)]
