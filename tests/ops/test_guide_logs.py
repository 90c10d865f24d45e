"""The commands of docs/guide/logs.md answer its questions."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

from tests.harness.first_cluster import GATEWAYS, small_cluster
from tests.harness.guide import Guide

GATEWAY = GATEWAYS["ams"]


@pytest.mark.release
@pytest.mark.needs("curl", "jq")
def test_the_page_about_logs_leads_to_the_reason_the_history_and_json_lines(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        small_cluster(guide, zones=("ams",))
        guide.carried["UUID"] = r"deleted ([0-9a-f-]{36})"

        def journal(awaited: str) -> None:
            """There is no journal here: the file that the page reads it into is a copy of the unit's output."""
            guide.until(f"grep -q '{awaited}' /var/log/zonegw.log", on=GATEWAY)
            shutil.copy(guide.path("/var/log/zonegw.log", GATEWAY), guide.path("/root/zonegw.log", GATEWAY))

        guide.run("logs.md", "A request that fails")
        journal("outcome=refused")
        (line,) = guide.run("logs.md", "Find its line").splitlines()
        assert re.search(r"ams-1 WARNING .* user=admin project=admin .* status=400 .* reason=.*md5", line, re.I)

        history = guide.run("logs.md", "Who created, shared or deleted an image?")
        acts = re.findall(r"Z  (.*)\n  user        admin\n  project     admin\n  zone        ams\n  request", history)
        assert acts == ["created with visibility shared", "shared with project research", "deleted"]

        guide.run("logs.md", "Level and format")
        journal('"status":401')
        (refused,) = map(json.loads, guide.run("logs.md", "Writes and refused accesses").splitlines())
        assert (refused["process"], refused["code"]) == ("ams-1", "unauthenticated")
        log = guide.path("/root/zonegw.log", GATEWAY).read_text()
        assert "guessed" not in log
        assert all(re.match(r'\d{4}-\d\d-\d\d |{"time":', line) for line in log.splitlines()), "each line has a time"

        guide.run("logs.md", "Who uses the disk?")

        upload = '-H "X-Auth-Token: $TOKEN" -H "Content-Type: application/octet-stream" -X PUT -d data'
        formats = '{"disk_format": "raw", "container_format": "bare"}'
        guide.sh(f"""IMAGE=$(curl -sf $API -H "X-Auth-Token: $TOKEN" -d '{formats}' | jq -r .id)""", on=GATEWAY)
        guide.sh(f"curl -sf {upload} $API/$IMAGE/file", on=GATEWAY)
        assert "corrupt or missing: 0" in guide.sh("zonegw data verify", on=GATEWAY)
        (file,) = guide.path("/var/lib/zonegw", GATEWAY).glob("data/??/*")
        file.write_bytes(b"rust")
        assert "are corrupt" in guide.sh("zonegw data verify", on=GATEWAY, status=1)
