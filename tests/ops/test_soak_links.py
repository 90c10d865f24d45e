"""The inputs of `make soak ARGS=links`."""

import random

import pytest

from chaos.workloads import nova_backups
from ops.soak.runs import links
from tests.harness.seeds import SEED
from zonegw.config.limits import Limits
from zonegw.images.attributes import metadata_bytes

pytestmark = pytest.mark.slow


def test_the_largest_image_has_exactly_the_metadata_that_a_gateway_allows():
    chance = random.Random(SEED)
    (backup,) = nova_backups.generate(1, chance)
    largest = links.with_largest_metadata(backup, chance)
    assert metadata_bytes(largest.attributes["name"], largest.properties, []) == Limits().metadata_max_bytes


def test_random_links_are_within_the_range_of_the_guarantee():
    chance = random.Random(SEED)
    for _ in range(500):
        profile = links.random_case("link", chance).profile
        assert min(profile.up_mbit_per_s, profile.down_mbit_per_s) >= 0.256
        assert profile.round_trip_ms <= 1500
        assert profile.loss <= 0.05
