"""What the console gets from a gateway, and who may decide on parked writes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftreg.client.client import Client
from tests.harness.gateway import Zone, running, until
from tests.harness.group import group
from tests.harness.parked import create_with_taken_uuid
from tests.harness.registry import Registry
from tests.harness.registry import until as eventually

OVERVIEW, PARKED = "/zonegw/v1/overview", "/zonegw/v1/parked"


@pytest.mark.slow
async def test_a_tenant_learns_nothing_of_the_gateway_and_decides_nothing(tmp_path: Path, cluster: Registry) -> None:
    await create_with_taken_uuid(cluster, tmp_path / "fra")
    async with running(tmp_path / "fra", registry=cluster) as zone:
        await zone.drained_but_parked()
        before = zone.parked()
        position = before[0]["write"]["position"]
        assert await zone.status("GET", OVERVIEW, user=None) == 401
        told = await zone.get(OVERVIEW)
        assert told.keys() == {"zone", "state", "staleness_s", "user", "project", "status"}
        assert told["status"] is None
        assert (await zone.get(OVERVIEW, user="root"))["status"]["parked"] == len(before)
        for user, status in (("alice", 403), ("nova", 403), (None, 401)):
            for path in (PARKED, f"{PARKED}/{position}", f"{PARKED}/{position}/outcome"):
                assert await zone.status("GET", path, user=user) == status
            for action, body in (("retry", {"new_uuid": True}), ("discard", {"yes": True})):
                assert await zone.status("POST", f"{PARKED}/{position}/{action}", json=body, user=user) == status
        # Data go only with a confirmation, and a body that means something else is none.
        for unclear, status in (({}, 409), ({"yes": "no"}, 400), ({"new_uuid": True}, 400), ([], 400)):
            assert await zone.status("POST", f"{PARKED}/{position}/discard", json=unclear, user="root") == status
        assert zone.parked() == before

        first = await zone.get(f"{PARKED}?limit=1", user="root")
        rest = await zone.get(f"{PARKED}?after={first['next']}", user="root")
        assert [row["position"] for row in first["parked"] + rest["parked"]] == [r["write"]["position"] for r in before]
        assert rest["next"] is None
        # The registry's image with the same UUID is named "first".
        assert {(row["name"], row["owner"]) for row in first["parked"] + rest["parked"]} == {("second", "demo")}


async def test_the_policy_can_leave_parked_writes_to_the_operators_socket(tmp_path: Path) -> None:
    async with running(tmp_path, more='[policy]\noperate_zone = "!"') as zone:
        assert await zone.status("GET", PARKED, user="root") == 403
        assert (await zone.get(OVERVIEW, user="root"))["status"] is None


async def report_of(client: Client) -> Any:
    return (await client.request("GET", "activity"))["zones"][0]["report"]


@pytest.mark.slow
async def test_heartbeats_report_the_zone_and_go_on_when_its_status_fails(
    fra: Zone, client: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def is_reported() -> bool:
        report, status = await report_of(client), fra.gateway.status.document()
        return bool(report) and (report["state"], report["ids_on_hand"]) == ("online", status["ids_on_hand"])

    await eventually(is_reported)
    monkeypatch.setattr(fra.gateway.db.ids, "low", lambda txn: 1 / 0)
    await until(lambda: "heartbeats are sent without the zone's status report" in caplog.text, "the status to fail")
    beats: list[object] = []
    fra.gateway.uplink.on_position(lambda position, age_s: beats.append(position))
    await until(lambda: len(beats) > 1, "further heartbeats")


@pytest.mark.release
async def test_a_follower_of_a_group_lists_and_retries_parked_writes(
    tmp_path: Path, cluster: Registry, client: Client
) -> None:
    image = await create_with_taken_uuid(cluster, tmp_path / "fra" / "a")
    async with group(tmp_path / "fra", "ab", registry=cluster) as gateways:
        leader = await gateways.leader()
        follower = gateways[next(name for name in "ab" if name != leader)]

        async def is_parked_and_reported() -> bool:
            report = await report_of(client)
            return bool(report) and (report["voters_connected"], report["parked"]) == (2, 4)

        await eventually(is_parked_and_reported)
        head, *_ = (await follower.get(PARKED, user="root"))["parked"]
        path = f"{PARKED}/{head['position']}/retry"
        assert await follower.status("POST", path, json={"new_uuid": True}) == 403
        async with follower.ask("POST", path, json={"new_uuid": True}, user="root") as answer:
            done = await answer.json()
        assert (done["retried"], done["uuid"] == image["id"]) == (4, False)
        assert (await follower.get(PARKED, user="root"))["parked"] == []
