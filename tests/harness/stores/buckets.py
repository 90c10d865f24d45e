"""Fixtures for stores in new buckets of a real S3 server."""

import pytest

from tests.harness.stores.entries import entry
from tests.harness.stores.s3_servers import seaweed
from zonegw.stores.interface import mint_key


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with seaweed(tmp_path_factory.mktemp("weed")) as server:
        yield server


@pytest.fixture
def in_s3(s3):
    """Return a coroutine function that creates a bucket, and returns the TOML of a data store in it."""

    async def make(**more):
        await s3.ask("PUT", bucket := f"images-{mint_key()}")
        return entry("s3", s3, bucket, name="default", **more)

    return make
