"""`raftreg verify --scrub` while the set of responding peers changes."""

import pytest

from raftreg.cli import verify
from tests.harness.registry import registry


@pytest.mark.slow
async def test_a_peer_that_appears_during_a_scrub_is_scrubbed_too(tmp_path, monkeypatch):
    async with registry(tmp_path, "abc") as cluster, cluster.client() as client:
        request_all = client.each
        started = []

        async def omit_c_at_first(method, path, **options):
            responses = await request_all(method, path, **options)
            if path == "scrub":
                if not started:
                    del responses[cluster.url("c")]
                started.extend(responses)
            return responses

        monkeypatch.setattr(client, "each", omit_c_at_first)
        assert await verify._scrub(client) == []
        assert cluster.url("c") in started
