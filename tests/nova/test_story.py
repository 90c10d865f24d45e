"""`make cloud` as the user runs it. The story checks each of its steps, and ends at the first that is wrong."""

import re

import pytest

from tests.harness.nova.marks import NEEDS, TIMEOUT_S
from tests.nova.command import make_cloud

pytestmark = [NEEDS, pytest.mark.timeout(2 * TIMEOUT_S)]


def test_a_guest_outlives_outages_and_its_zone_with_its_data(tmp_path):
    with make_cloud(tmp_path / "cloud") as command:
        assert command.end() == 0
    assert command.output.count("at Nova's first attempt") == 2
    assert command.output.count("1 server: 1 safe") == 2
    assert "3 servers: 3 safe" in command.output
    assert "servers in ams: 3 restored" in command.output
    assert command.output.count("group https, open ports [443]") == 3
    assert "db runs from the new volume" in command.output
    first, last = re.findall(r"console of web says: disk (\d+): booted at record (\d+)", command.output)
    assert first[0] == last[0]
    assert 0 == int(first[1]) < int(last[1])
    assert not command.survivors()
