"""The commands of the guide's page on the console."""

from __future__ import annotations

import json
import re
import urllib.request
from pathlib import Path

import pytest

from tests.harness.guide import Guide


@pytest.mark.release
@pytest.mark.needs("openssl")
def test_the_printed_address_shows_the_registry_and_a_browser_can_get_a_certificate(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        guide.sh("raftreg init /etc/raftreg --peer a=10.0.0.1:9590,10.0.0.1:9591")
        guide.sh("raftreg serve /etc/raftreg/a")
        guide.waiting[r"^raftreg console"] = "#token="
        # The default port is the same for all that run this test.
        guide.values["--token-file"] = "--listen 127.0.0.1:0 --token-file"
        ((server, token),) = re.findall(r"(http://\S+)/console/#token=(\S+)", guide.run("console.md"))
        asking = urllib.request.Request(f"{server}/registry/v1/overview", headers={"X-Auth-Token": token})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(asking) as answer:
            assert [peer["name"] for peer in json.load(answer)["peers"]] == ["a"]
        kept = guide.path("/root/console-token")
        assert (kept.read_text().strip(), kept.stat().st_mode & 0o777) == (token, 0o600)
        assert "wall" in guide.sh("openssl pkcs12 -in /root/wall.p12 -passin pass:PASSWORD -nokeys")
