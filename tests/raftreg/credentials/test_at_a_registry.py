"""The certificates of peers that run."""

from __future__ import annotations

import ssl
from pathlib import Path

import aiohttp
import pytest

from tests.harness.gateway import until
from tests.harness.registry import registry


@pytest.mark.slow
async def test_a_voter_that_has_moved_has_its_new_address_in_its_certificate(tmp_path: Path) -> None:
    async with registry(tmp_path, "abc") as cluster, cluster.client() as operator:
        leader = cluster.peers[await cluster.leader()]
        name = min(cluster.peers.keys() - {leader.config.name})
        await until(lambda: all(leader.leadership.is_able(other) for other in leader.raft.others), "both followers")
        files, settings = cluster.tls("app"), cluster.configs[name]
        ordinary = ssl.create_default_context(cafile=files.ca)
        ordinary.load_cert_chain(files.cert, files.key)
        url, issued = cluster.url(name).replace("127.0.0.1", "localhost"), settings.tls.cert.read_bytes()
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=ordinary)) as http:
            with pytest.raises(aiohttp.ClientConnectorCertificateError):
                await http.get(f"{url}/metrics")
            await operator.move_voter(name, settings.raft_listen, url)
            await until(lambda: settings.tls.cert.read_bytes() != issued, "the renewal")
            async with http.get(f"{url}/metrics") as answer:
                assert 'raftreg_certificate_end_timestamp_seconds{certificate="own"}' in await answer.text()
