"""The gate of every change has a test of each guarantee and each real service, whatever is marked `release`."""

import json
import re
import subprocess
import sys

import pytest

from chaos.checkout import ROOT

pytestmark = pytest.mark.slow

# These build the package and earlier releases, generate requests or data, inject faults, or measure.
# The product uses none of them.
TOOLS = {
    "chown", "coredns", "dpkg", "dpkg-deb", "etcd", "git", "linux guest", "nft", "nsenter", "restic", "schemathesis",
    "umount", "unshare", "wrk",
}  # fmt: skip
# Horizon takes minutes to install and start. The gate of every change tests the requests that it depends on.
# OVN needs a cloud of its own, and the product reaches it only through Neutron.
# openstack-image-manager costs a minute. The gate of every change tests its rollouts without it.
ONLY_FOR_RELEASES = {"horizon", "ovn", "image-manager"}
COLLECT = """
import json, sys, pytest
from tests.harness import needs
class Note:
    def pytest_collection_finish(self, session):
        found = [[one.nodeid, [mark.name for mark in one.iter_markers()], [*needs.of(one)]] for one in session.items]
        open(sys.argv[1], "w").write(json.dumps(found))
sys.exit(pytest.main(["--collect-only", "-qq", "-pno:cacheprovider"], [Note()]))
"""


@pytest.fixture(scope="module")
def collected(tmp_path_factory):
    """Of each test: its name, whether the gate runs it, and its needs."""
    file = tmp_path_factory.mktemp("gates") / "tests.json"
    subprocess.run([sys.executable, "-c", COLLECT, file], cwd=ROOT, check=True)
    rows = json.loads(file.read_text())
    return [(name, not {"release", "exhaustive"} & {*marks}, needs) for name, marks, needs in rows]


def test_whatever_tests_need_is_used_in_the_gate(collected):
    in_gate = {need for _, is_in_gate, needs in collected if is_in_gate for need in needs}
    assert {need for _, _, needs in collected for need in needs} - in_gate <= TOOLS | ONLY_FOR_RELEASES


@pytest.mark.parametrize("heading", ["guarantee", "real service"])
def test_each_file_that_the_manual_names_for_it_has_a_test_in_the_gate(collected, heading):
    """A file without a folder is in the folder of the one before."""
    table = re.search(rf"(?m)^\| \[?{heading}.*\n.*\n((?:\|.*\n)+)", (ROOT / "docs/testing.md").read_text())[1]
    in_gate = [name for name, is_in_gate, _ in collected if is_in_gate]
    for row in table.splitlines():
        folder, named = "", re.findall(r"`([^` ]+)`", row)
        assert named, row
        for name in named:
            path = f"{folder}/{name}" if name.startswith("test_") else f"tests/{name}"
            folder = path.rpartition("/")[0]
            assert any(test.startswith(path) for test in in_gate), f"{path} in {row}"
