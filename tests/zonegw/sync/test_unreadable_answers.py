"""A write whose answers can't be understood is parked after some tries, and all other writes reach the registry."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raftreg import errors
from raftreg.client.client import Client
from tests.harness.gateway import FORMATS, Zone, running, until
from tests.harness.parked import operator
from tests.harness.registry import Registry
from tests.harness.uplink import lose
from zonegw.errors import RegistryAway

TRIES = {"unreadable_answers_max": 3, "retry_delay_min_s": 0.01}
REFUSAL = {"code": "conflict", "message": "no"}
Garble = Callable[[Any, int], Any]
"""Changes the answer to a request whose operation at this place is the faulty one."""


def fail(_answer: Any, _at: int) -> Any:
    raise errors.InternalError("the answer can't be decoded")


def result(value: Any) -> Garble:
    def garble(answer: Any, at: int) -> Any:
        answer["results"][at] = value
        return answer

    return garble


ANSWERS: dict[str, Garble] = {
    "undecodable": fail,
    "refused as malformed": lambda _answer, _at: _refuse(),
    "no results": lambda _answer, _at: {},
    "no map": lambda _answer, _at: [],
    "results are no list": lambda _answer, _at: {"results": None},
    "too few results": lambda answer, at: {"results": answer["results"][:at]},
    "result is no map": result("ok"),
    "result of no known form": result({"done": True}),
    "result without outcome": result({"ok": {"result": {}}}),
    "result with two outcomes": result({"ok": {"result": {"ok": {"revision": 1}, "error": REFUSAL}}}),
    "revision is no number": result({"ok": {"result": {"ok": {"revision": "latest"}}}}),
    "refusal without code": result({"ok": {"result": {"error": {"message": "no"}}}}),
}  # fmt: skip


def _refuse() -> Any:
    raise errors.BadRequest("the body is not msgpack")


def garbling(zone: Zone, name: str, garble: Garble, *, applied: bool = True) -> None:
    """Change the answers to all operations on the image with this name; others are as the registry sends them."""
    client: Any = zone.gateway.uplink._client
    request = client.request

    async def garbled(method: str, path: str, *, body: Any = None, **options: Any) -> Any:
        payloads = [operation["payload"] for operation in body["operations"]] if path.endswith("/operations") else []
        at = next((n for n, payload in enumerate(payloads) if name.encode() in payload), None)
        if at is None or applied:
            answer = await request(method, path, body=body, **options)
        return answer if at is None else garble(answer if applied else None, at)

    client.request = garbled


def heal(zone: Zone) -> None:
    client: Any = zone.gateway.uplink._client
    del client.request


async def retry(zone: Zone) -> None:
    (row,) = zone.parked()
    await operator(zone, "POST", f"/parked/{row['write']['position']}/retry")
    await zone.drained()
    assert zone.parked() == []


@pytest.mark.slow
@pytest.mark.parametrize("what", ANSWERS)
async def test_a_write_with_unreadable_answers_is_parked_and_the_others_go_on(
    cluster: Registry, client: Client, tmp_path: Path, what: str
) -> None:
    async with running(tmp_path / "fra") as zone:
        images = {name: await zone.create(name=name) for name in ("first", "faulty", "later")}
        assert await zone.rename(images["later"], "renamed") == 200
    async with running(tmp_path / "fra", registry=cluster, **TRIES) as zone:
        garbling(zone, "faulty", ANSWERS[what])
        await zone.drained_but_parked()
        (row,) = zone.parked()
        assert (row["write"]["uuid"], row["reason"]["code"]) == (images["faulty"]["id"], "answer_unreadable")
        assert (await client.get_image(images["first"]["id"]))["name"] == "first"
        assert (await client.get_image(images["later"]["id"]))["name"] == "renamed"
        heal(zone)
        await retry(zone)
        assert (await client.get_image(images["faulty"]["id"]))["version"] == 1
        assert zone.gateway.status.document()["sessions_lost"] == []


@pytest.mark.slow
async def test_a_write_that_the_registry_never_applies_is_parked_with_its_successors(
    cluster: Registry, client: Client, tmp_path: Path
) -> None:
    async with running(tmp_path / "fra", registry=cluster, **TRIES) as zone:
        garbling(zone, "faulty", fail, applied=False)
        image = await zone.create(name="faulty")
        assert await zone.rename(image, "renamed") == 200
        later = await zone.create(name="later")
        await zone.drained_but_parked()
        assert [row["reason"]["code"] for row in zone.parked()] == ["answer_unreadable", "parked_behind"]
        assert (await client.get_image(later["id"]))["name"] == "later"
        heal(zone)
        await operator(zone, "POST", f"/parked/{zone.parked()[0]['write']['position']}/retry")
        await zone.drained()
        assert (await client.get_image(image["id"]))["name"] == "renamed"


@pytest.mark.slow
async def test_an_outage_parks_nothing_however_long_it_lasts(cluster: Registry, tmp_path: Path) -> None:
    async with running(tmp_path / "fra", registry=cluster, **TRIES) as zone:
        link = lose(zone, lambda operations: True)
        await zone.create(name="n")
        await until(lambda: link.lost > 3 * TRIES["unreadable_answers_max"], "many tries")
        assert zone.parked() == []
        zone.gateway.sync.drainer._link = zone.gateway.uplink
        await zone.drained()
        assert zone.parked() == []


@pytest.mark.slow
async def test_data_that_the_registry_may_have_given_to_an_image_are_not_removed(
    cluster: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing tells yet that the upload was applied: the feed is late."""
    async with running(tmp_path / "fra", registry=cluster, **TRIES) as zone:
        image = await zone.create(name="n", **FORMATS)
        await zone.drained()
        with monkeypatch.context() as late:
            late.setattr(zone.gateway.sync.feed, "_take", Mock(side_effect=RegistryAway("late")))
            garbling(zone, "checksum", next(iter(ANSWERS.values())))
            await zone.upload(image, b"data")
            await until(lambda: len(zone.visibly_parked()) == 1, "the upload to be parked")
            heal(zone)
            await operator(zone, "POST", f"/parked/{zone.parked()[0]['write']['position']}/discard", yes=True)
            await until(lambda: zone.gateway.store.committed().count("garbage") == 0, "the garbage to be looked at")
        await zone.seen(image, status="active")
        assert await zone.data(image) == b"data"
