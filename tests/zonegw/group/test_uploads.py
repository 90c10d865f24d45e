"""Uploads and imports stay at the gateway that gets them, whoever leads."""

import asyncio
import random

import pytest

from tests.harness.gateway import FORMATS, OCTETS, until
from tests.harness.group import group
from tests.harness.images_api.imports import DIRECT, status_becomes
from tests.harness.uploads import HeldUpload
from tests.harness.web_source import web_source
from zonegw.blobs import leases
from zonegw.blobs.ingest import Ingest
from zonegw.blobs.ledger.arrivals import Ticket
from zonegw.errors import OutcomeUnknown
from zonegw.group.leader import Leader

pytestmark = pytest.mark.slow

DATA = random.Random(3).randbytes(2_400_000)


@pytest.mark.release
async def test_uploads_staging_and_imports_outlive_a_transfer_and_a_dead_leader(tmp_path):
    async with web_source(DATA) as source, group(tmp_path, more=source.allowed()) as zone:
        uploads = [await HeldUpload.begun(zone[name], DATA + name.encode()) for name in "ac"]
        staging = await HeldUpload.begun(zone["c"], DATA, "stage")
        fetched, body = await zone["a"].create(**FORMATS), {"name": "web-download", "uri": source.url("/held")}
        assert await zone["a"].status("POST", f"{fetched['self']}/import", json={"method": body}) == 202
        await source.half_sent.wait()
        await zone.command("a", "leader", "transfer", "b")
        await zone.leader()
        assert (await zone["b"].get(uploads[0].image["self"]))["status"] == "saving"
        await zone.crash("b")
        source.released.set()
        ending = asyncio.gather(*(one.finish() for one in (*uploads, staging)))
        await zone.elect("c")
        assert await ending == [204] * 3
        assert await zone["a"].status("POST", f"{staging.image['self']}/import", json=DIRECT) == 202
        for image, data in [(fetched, DATA), *((one.image, one.data) for one in (*uploads, staging))]:
            await status_becomes(zone["c"], image, "active")
            assert await zone["c"].data(image) == data
        assert len(source.asked) == 1


async def test_steps_whose_answers_are_lost_and_whose_copies_come_late_take_effect_once(tmp_path, monkeypatch):
    send, sent = Leader._send, []

    async def lossy(leader, step, name):
        verdict = await send(leader, step, name)
        if not any(step is earlier for earlier in sent) and not isinstance(step, leases.Renew):
            sent.append(step)
            raise OutcomeUnknown("the answer is lost")
        return verdict

    monkeypatch.setattr(Leader, "_send", lossy)
    more = '[[stores]]\nname = "fast"\ntype = "filesystem"\ndirectory = "fast"\n'
    async with group(tmp_path, "ab", more=more) as zone:
        await zone["b"].create_active(b"data")
        staged = await zone["b"].create(**FORMATS)
        assert await zone["b"].status("PUT", f"{staged['self']}/stage", data=b"data", headers=OCTETS) == 204
        assert await zone["b"].status("POST", f"{staged['self']}/import", json=DIRECT) == 202
        v1 = {f"x-image-meta-{name}": value for name, value in FORMATS.items()}
        assert await zone["b"].status("POST", "/v1/images", data=b"data", headers=OCTETS | v1) == 201
        await status_becomes(zone["b"], staged, "active")
        await zone.gateway("b").machine.blobs.transfers.imports_ended()
        for step in sent:
            await send(zone.gateway("b")._leader, step, "a")
        images, rows = await zone["a"].all_pages(""), zone.gateway("a").replica.rows
        assert [await zone["a"].data(image) for image in images] == [b"data"] * 3
        assert [rows.count(table) for table in ("queue", "owners", "imports", "uploads", "staged")] == [6, 3, 1, 0, 0]


@pytest.mark.parametrize("ended_by", ["time", "a second client"])
async def test_the_upload_of_a_silent_gateway_ends_and_leaves_nothing(tmp_path, monkeypatch, ended_by):
    async def silent(_ingest):
        pass

    monkeypatch.setattr(leases, "RENEW_S", 0.01)
    async with group(tmp_path, "ab") as zone:
        held = await HeldUpload.begun(zone["b"], DATA)
        with monkeypatch.context() as patch:
            patch.setattr(Ingest, "renew", silent)
            if ended_by == "time":
                patch.setattr(leases, "LEASE_RENEWALS", 3)
                await status_becomes(zone["a"], held.image, "queued")
            await zone["a"].upload(held.image, b"second")
            assert await held.finish() == 503
        await until(lambda: not zone.holders(DATA), "its data to go")
        assert await zone["b"].data(held.image) == b"second"


async def test_a_second_client_does_not_end_an_upload_that_lives(tmp_path):
    async with group(tmp_path, "ab") as zone:
        held = await HeldUpload.begun(zone["b"], b"first")
        for name in "ab":
            assert await zone[name].status("PUT", f"{held.image['self']}/file", data=b"x", headers=OCTETS) == 409
        assert await held.finish() == 204


@pytest.mark.release
async def test_a_stopping_gateway_lets_its_upload_end(three):
    held = await HeldUpload.begun(three["a"], DATA)
    stopping = asyncio.ensure_future(three.stop("a"))
    await until(lambda: any(three.gateway(name).roles.current.leads for name in "bc"), "a successor")
    assert await held.finish() == 204
    await stopping
    assert await three["b"].data(held.image) == DATA


@pytest.mark.release
async def test_the_import_of_a_gateway_that_stops_goes_on_at_the_leader(tmp_path):
    async with web_source(DATA) as source, group(tmp_path, rules="drain_max_s = 0.01", more=source.allowed()) as zone:
        image, body = await zone["c"].create(**FORMATS), {"name": "web-download", "uri": source.url("/held")}
        assert await zone["c"].status("POST", f"{image['self']}/import", json={"method": body}) == 202
        await source.half_sent.wait()
        assert [bool(zone.gateway(name).machine.blobs.transfers.imports) for name in "abc"] == [False, False, True]
        await zone.stop_and_wait("c")
        source.released.set()
        await status_becomes(zone["a"], image, "active")
        assert zone.holders(DATA) == ["a", "b"]


@pytest.mark.parametrize(("first", "second"), ["ab", "bb"])
async def test_a_retry_waits_until_the_upload_that_its_client_gave_up_has_ended(tmp_path, monkeypatch, first, second):
    contest = leases.Leases.contest

    async def overtaking(*arguments):
        held.sending.cancel()
        await contest(*arguments)

    monkeypatch.setattr(leases.Leases, "contest", overtaking)
    async with group(tmp_path, "ab") as zone:
        held = await HeldUpload.begun(zone[first], b"first")
        await zone[second].upload(held.image, b"second")
        assert await zone[first].data(held.image) == b"second"


async def test_clients_that_come_together_do_not_end_an_upload_that_lives(tmp_path, monkeypatch):
    renew, others, held = leases.Leases._renew, [], None

    async def followed_by_a_client(own, step):
        if held:
            others.append(asyncio.ensure_future(own.contest(held.image["id"], Ticket("other", "a/1"))))
        return await renew(own, step)

    monkeypatch.setattr(leases.Leases, "_renew", followed_by_a_client)
    async with group(tmp_path, "ab") as zone:
        held = await HeldUpload.begun(zone["b"], b"first")
        assert await zone["a"].status("PUT", f"{held.image['self']}/file", data=b"x", headers=OCTETS) == 409
        assert await held.finish() == 204
        await asyncio.gather(*others)
