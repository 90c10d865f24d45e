"""`make check` rejects hand-written task loops, and two workers with one name."""

import textwrap

import pytest

from ops.dev import check, workers


@pytest.mark.parametrize(
    ("body", "is_rejected"),
    [
        ("while True:\n    await sleep(1)", True),
        ("for _ in itertools.count():\n    await sleep(1)", True),
        ("while True:\n    for row in rows:\n        break\n    await sleep(1)", True),
        ("while True:\n    def inner():\n        return 1\n    await sleep(1)", True),
        ("while not self._is_stopped:\n    await asyncio.sleep(1)", True),
        ("while True:\n    if await poll():\n        return", False),
        ("while True:\n    if await poll():\n        break", False),
        ("while True:\n    yield await read()", False),
        ("while rows:\n    await send(rows.pop())", False),
    ],
)
def test_a_loop_is_rejected_if_nothing_ends_it(tmp_path, capsys, body, is_rejected):
    (tmp_path / "zonegw").mkdir()
    (tmp_path / "zonegw" / "tidy.py").write_text(f"async def run():\n{textwrap.indent(body, '    ')}\n")
    assert workers.main(tmp_path) == int(is_rejected)
    assert ("zonegw/tidy.py:2: `run` is a task loop" in capsys.readouterr().out) is is_rejected


@pytest.mark.parametrize("second", ['{"tidy": Worker(step), **others}', 'workers["tidy"] = part.worker()'])
def test_two_workers_of_a_program_cannot_have_one_name(tmp_path, capsys, second):
    for file, source in {"zonegw/a.py": '{"tidy": part.worker()}', "raftreg/b.py": second}.items():
        (tmp_path / file).parent.mkdir()
        (tmp_path / file).write_text(source)
    assert workers.main(tmp_path) == 0
    (tmp_path / "zonegw" / "b.py").write_text(second)
    assert workers.main(tmp_path) == 1
    assert "zonegw/b.py:1: zonegw/a.py:1 has a worker 'tidy' too" in capsys.readouterr().out


def test_each_allowed_loop_exists():
    for place in workers.ALLOWED:
        file, name = place.split(":")
        assert name in dict(workers.task_loops((workers.ROOT / file).read_text())), place


def test_make_check_checks_the_workers():
    assert ("-m", workers.__name__) in [tool.arguments for tool in check.tools(check.ROOT)]
