"""One Swift and one SeaweedFS for all tests here, because each takes seconds to start."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.zonegw.stores.seaweed_server import Seaweed, seaweed
from tests.zonegw.stores.swift_server import Swift, swift, why_not


@pytest.fixture(scope="session")
def swift_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swift]:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    with swift(tmp_path_factory.mktemp("server")) as server:
        yield server


@pytest.fixture(scope="session")
def seaweed_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Seaweed]:
    with seaweed(tmp_path_factory.mktemp("weed")) as server:
        yield server
