"""Checks that tests share code only through the harness, so that a test module can change without breaking another."""

import re

import pytest

from chaos.checkout import ROOT

# Parsing all files would take seconds. The formatter leaves only these forms of an import.
IMPORT = re.compile(r"\n *+((?:from [\w.]+ )?import (?:\([^)]*\)|[\w., ]+))")
TEST_MODULE = re.compile(r"\b(test_(?!utils\b)\w+|conftest)\b")  # `test_utils` is a module of aiohttp


def imports_of_tests(source):
    return [statement for statement in IMPORT.findall(f"\n{source}") if TEST_MODULE.search(statement)]


def test_no_file_imports_from_a_test_module_or_a_conftest():
    found = [
        f"{file.relative_to(ROOT)}: {statement}"
        for package in ("tests", "chaos", "ops")
        for file in (ROOT / package).rglob("*.py")
        for statement in imports_of_tests(file.read_text(encoding="utf-8"))
    ]
    assert not found, "move what these import to tests/harness:\n" + "\n".join(found)


@pytest.mark.parametrize(
    "statement",
    [
        "import tests.ops.test_helm",
        "from tests.ops.test_helm import pod_of",
        "from tests.ops import (\n    other,\n    test_helm as chart,\n)",
        "from .conftest import cluster",
    ],
)
def test_each_form_of_an_import_is_found(statement):
    assert imports_of_tests(statement) == [statement]
    assert imports_of_tests(f"def late():\n    {statement}\n") == [statement]
