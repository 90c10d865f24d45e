"""The states of image data under random uploads, deletes, outages, crashes and restores of the gateway's database."""

import random
import shutil
import sys
from collections import Counter
from contextlib import suppress

import pytest

from tests.harness.gateway import FORMATS, OCTETS, running, until
from tests.harness.images_api.imports import method, start
from tests.harness.uploads import written
from zonegw.blobs import ledger
from zonegw.database.local_txn import LocalTxn
from zonegw.database.store import unpack
from zonegw.errors import GatewayError

OPTIONS = {"retry_delay_max_s": 0.05, "retry_delay_min_s": 0.01, "orphan_age_min_h": 1e-9}
LIVES, STEPS = 5, 10


def states(zone):
    """The keys that the ledger accounts for. None is in two states."""
    read = zone.gateway.store.committed()
    keys = Counter(key.decode() for table in ("uploads", "owners", "garbage") for key, _ in read.scan(table))
    keys.update(unpack(row)["key"] for _, row in read.scan("staged"))
    assert read.count("graves") == read.count("graves_due")
    return keys


class Clients:
    def __init__(self, chance):
        self.chance, self.data, self.deleted = chance, {}, set()
        # Uploads that were acknowledged, and those of them that the registry has.
        self.active, self.registered = set(), set()

    async def upload(self, zone, verb="file"):
        image, data = await zone.create(**FORMATS), self.chance.randbytes(20)
        assert await zone.status("PUT", f"{image['self']}/{verb}", data=data, headers=OCTETS) == 204
        self.data[image["id"]] = data
        self.active |= {image["id"]} if verb == "file" else set()

    async def stage(self, zone):
        await self.upload(zone, "stage")

    async def begin_import(self, zone):
        for uuid in [uuid for uuid in self.data if uuid in zone.gateway.activity.staged][:1]:
            await start(zone, {"id": uuid, "self": f"/v2/images/{uuid}"}, method("glance-direct"))

    async def never_finish(self, zone):
        await written(zone, b"unfinished")

    async def delete(self, zone):
        if self.data:
            self.deleted.add(uuid := self.chance.choice(list(self.data)))
            await zone.status("DELETE", f"/v2/images/{uuid}")

    async def leave_trash(self, zone):
        gateway = zone.gateway
        for uuid in [row["image"]["uuid"] for row in gateway.blobs.ledger.trash.all(gateway.store.read())][:1]:
            with suppress(GatewayError):
                if self.chance.random() < 0.5:
                    await gateway.data.undelete.purge(uuid)
                else:
                    self.data[(await gateway.data.undelete.undelete(uuid))["uuid"]] = self.data[uuid]

    async def release(self, zone):
        await zone.gateway.blobs.unconfirmed.release(lambda held: held.is_safe)

    async def step(self, zone):
        steps = (self.upload, self.delete) * 2 + (self.stage, self.begin_import, self.never_finish, self.leave_trash)
        await self.chance.choice((*steps, self.release))(zone)


@pytest.fixture
def writers(monkeypatch):
    """The modules that write the ledger's tables."""
    found = set()

    def watched(write):
        def call(txn, table, *rest):
            frame = sys._getframe(2 if sys._getframe(1).f_code.co_name == "put_row" else 1)
            found.update([frame.f_globals["__name__"]] if table in ledger.TABLES else ())
            return write(txn, table, *rest)

        return call

    for name in ("put", "delete"):
        monkeypatch.setattr(LocalTxn, name, watched(getattr(LocalTxn, name)))
    return found


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.slow if seed < 2 else pytest.mark.exhaustive) for seed in range(30)]
)
async def test_no_image_loses_its_data_and_no_data_are_forgotten(tmp_path, cluster, writers, seed):
    chance, home, restores = random.Random(seed), tmp_path / "fra", seed % 2
    clients, copies = Clients(chance), []
    options = OPTIONS | {"more": f"[deletion]\ndelay_h = {chance.choice((0, 1))}\n"}
    for life in range(LIVES):
        registry = cluster if not life or chance.random() < 0.5 else None
        async with running(home, registry=registry, **options) as zone:
            if not life:
                await zone.drained()
            for _ in range(STEPS):
                await clients.step(zone)
                assert restores or max(states(zone).values(), default=1) == 1
            if registry and chance.random() < 0.5:
                await zone.drained_but_parked()
                clients.registered |= clients.active - {row["write"]["uuid"] for row in zone.parked()}
            # A crash keeps what is committed at this moment, and nothing that an orderly stop would add.
            zone.gateway.background.cancel()
            (copy := tmp_path / f"copy-{life}").mkdir()
            zone.gateway.store.env.copy(str(copy), compact=True)
            copies.append((copy, set(clients.active)))
        copy, active = chance.choice(copies) if restores else copies[-1]
        shutil.copyfile(copy / "data.mdb", home / "data/store/data.mdb")
        clients.active = active | clients.registered

    async with running(home, registry=cluster, **options) as zone:
        gateway = zone.gateway
        await until(lambda: not gateway.activity.jobs.unfinished(), "the imports")
        await zone.drained_but_parked()
        await gateway.sync.feed.wait_until_current()
        await until(lambda: not gateway.store.committed().count("garbage"), "the collector")
        shown = {image["id"] for image in await zone.all_pages("?status=active")}
        assert (clients.registered if restores else clients.active) - clients.deleted <= shown
        for uuid in shown - clients.deleted:
            assert await zone.data({"self": f"/v2/images/{uuid}"}) == clients.data[uuid]
        files, known = {name async for name, _, _ in gateway.blobs.own_stores.local.names()}, states(zone)
        orphans = {orphan.key for orphan in (await gateway.blobs.orphans.find())[0]}
        assert max(known.values()) == 1
        assert files <= known.keys() | orphans if restores else (files, orphans) == (known.keys(), set())
        assert not orphans & {at["key"] for uuid in shown for at in zone.known({"id": uuid})["locations"]}
    assert {name.rpartition(".")[0] for name in writers} == {ledger.__name__}
