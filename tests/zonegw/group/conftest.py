"""A zone of three gateways."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.harness.group import Group, group


@pytest.fixture
async def three(tmp_path: Path) -> AsyncIterator[Group]:
    """Without a registry; a leads."""
    async with group(tmp_path) as three:
        yield three
