"""`make check` finds imports that pyproject.toml does not declare for the importing package."""

import pytest

from ops.dev import check

pytestmark = pytest.mark.slow

PROJECT = """
[project]
name = "example"
dependencies = ["aiohttp"]
[dependency-groups]
dev = ["pytest"]
"""


@pytest.mark.parametrize(
    ("directory", "module", "failures"),
    [
        ("tests", "pytest", []),
        ("my env", "yarl", []),
        ("zonegw", "pytest", ["dependencies"]),
        ("zonegw", "yarl", ["dependencies", "dev imports"]),
        ("tests", "yarl", ["dev imports"]),
        ("ops", "not_installed", ["dev imports"]),
    ],
)
def test_only_declared_imports_pass(directory, module, failures, tmp_path, monkeypatch):
    (tmp_path / "pyproject.toml").write_text(PROJECT)
    for package, imported in (("raftreg", "aiohttp"), (directory, module)):
        (tmp_path / package).mkdir()
        (tmp_path / package / "main.py").write_text(f"import {imported}\n")
    monkeypatch.setattr(check, "ROOT", tmp_path)

    outcomes = [check.run(tool) for tool in check.tools(tmp_path) if "deptry" in tool.arguments]

    failed = [outcome for outcome in outcomes if not outcome.passed]
    assert [outcome.tool.name for outcome in failed] == failures
    assert all(f"'{module}' imported" in outcome.output for outcome in failed)
