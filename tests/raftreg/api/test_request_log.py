"""Peers write one line for each request that failed or changed something, with the ID that the client got."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftreg.protocol import wire
from raftreg.state.encoding.tables import FEATURE_LEVEL
from tests.harness.registry import registry
from tests.harness.request_lines import RequestLines


@pytest.mark.slow
async def test_writes_and_refusals_have_lines_at_the_follower_and_the_leader(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    log = RequestLines(caplog)
    async with registry(tmp_path, "abc") as cluster:
        leader = await cluster.leader()
        follower = next(name for name in "abc" if name != leader)
        who = {wire.HEADER_USER: "alice", wire.HEADER_PROJECT: "demo"}
        async with cluster.http("app", at=follower) as ask:
            created = await ask("POST", "images", {"attributes": {"protected": True}}, headers=who)
            caller = {"user": "alice", "project": "demo", "certificate": "client app"}
            first = {"request_id": created.headers[wire.HEADER_REQUEST_ID], "outcome": "changed", **caller}
            await log.one(**first, forwarded_to=leader, created=str(created.body["number"]))
            await log.one(**first, forwarded_by=follower, image=created.body["uuid"])

            path = f"images/{created.body['number']}"
            refused = await ask("DELETE", path, headers=who | {wire.HEADER_REQUEST_ID: "mine"})
            assert refused.headers[wire.HEADER_REQUEST_ID] == "mine"
            second = {"request_id": "mine", "outcome": "refused", "status": 403, "reason": refused.error["message"]}
            await log.one(**second, forwarded_to=leader)
            await log.one(**second, forwarded_by=follower)

            operations = [{"op": "create_image"}, {"op": "delete_image", "image": {"number": 99}}]
            assert (await ask("POST", "batch", {"operations": operations})).status == 200
            await log.one(operations=2, refused=1, code="image_not_found", outcome="changed")

            for outcome in ("changed", "unchanged"):
                keyed = await ask("POST", "images", {}, headers={wire.HEADER_KEY: "once"})
                line = {"request_id": keyed.headers[wire.HEADER_REQUEST_ID], "outcome": outcome}
                await log.one(**line, forwarded_to=leader)
                await log.one(**line, forwarded_by=follower)

            forbidden = await ask("GET", "sessions")
            await log.one(request_id=forbidden.headers[wire.HEADER_REQUEST_ID], code="forbidden", status=403)

        async with cluster.http("ams-1", at=leader) as ask:
            assert (await ask("PUT", "zones/ams", {})).status == 200
            assert (await ask("PUT", "zones/ams/gateways/ams-1", {})).status == 200
            assert (await ask("GET", path)).status == 200
            assert (await ask("POST", "zones/ams/heartbeat", {"level": FEATURE_LEVEL})).status == 200
            assert (await ask("POST", "ids", {"count": 1})).status == 201
            await log.one(path=f"{wire.PREFIX}/ids")
        assert [line["method"] for line in log.having(certificate="gateway ams-1")] == ["PUT", "PUT", "POST"]
