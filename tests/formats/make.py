"""Writes stores with every kind of row. `tests.formats.freeze` runs the copy of this module that a release has.

peer.tar.xz       store of a stopped peer with every kind of row; its log has every kind of entry, from the first on
registry.backup   a backup of that peer
gateway.tar.xz    store of a stopped gateway with rows in every table
expected.json     what must be found in them: level, index, digest, counts, ops of the log, images, pending writes
"""

from __future__ import annotations

import tarfile
import tempfile
import time
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any
from uuid import UUID

import lmdb
import msgpack

from raftreg.backup import create as backup
from raftreg.backup.file import Backup
from raftreg.client.client import Client
from raftreg.config import Limits
from raftreg.credentials.certificates import load_authority
from raftreg.credentials.revocations import Revocation
from raftreg.offline import recovery
from raftreg.peer.archive_keeper import ArchiveKeeper
from raftreg.peer.archiver import Archiver
from raftreg.peer.peer import Peer
from raftreg.protocol import wire
from raftreg.raft import engine
from raftreg.state import machine, queries
from raftreg.state.encoding import tables
from raftreg.storage.records import Position
from raftreg.storage.store import Store
from raftreg.stored_peer import Configured
from tests.harness.gateway import Zone, running
from tests.harness.gateway import until as until_so
from tests.harness.registry import registry, until
from tests.harness.state_life import imported, location, uuid_of
from zonegw.database.store import Txn, u64
from zonegw.gateway.machine import open_store
from zonegw.main import Gateway

HERE = Path(__file__).parent
MAP_SIZE_BYTES = 1 << 26
LIMITS = Limits(map_size_bytes=MAP_SIZE_BYTES, db_soft_limit_bytes=MAP_SIZE_BYTES // 2, disk_reserve_bytes=0)
TAKEN = uuid_of("a UUID that two sides take")


# -- the registry -------------------------------------------------------------------------------------------------


async def fill(client: Client, peer: Peer) -> None:
    """Every command that the API sends, and some that are refused: sessions and keys remember refusals too."""
    await peer.proposer.propose([{"op": "raise_level", "actor": {}, "level": tables.FEATURE_LEVEL}])
    for zone in ("ams", "fra"):
        capabilities = {"arch": "arm64", "stores": 2}
        await client.register_zone(zone, endpoint=f"https://{zone}", capabilities=capabilities, all_projects=True)
        await client.register_gateway(zone, f"{zone}-1", f"https://{zone}-1")
    await client.heartbeat("ams", "ams-1", level=tables.FEATURE_LEVEL)
    await client.set_metadef("OS::Compute::Quota", {"visibility": "public", "tags": [{"name": "t"}]}, base_revision=0)
    await client.set_quota("demo", images_max=100, bytes_max=1 << 40)
    attributes = {
        "name": "whole",
        "owner": "demo",
        "status": "active",
        "size": 1,
        "min_ram": 64,
        "visibility": "shared",
    }
    image = await client.create_image(
        uuid=uuid_of("whole"), attributes=attributes, properties={"os_distro": "cirros"}, tags=["a", "ä"],
        locations=[location("k1"), location("k2", "ams")],
    )  # fmt: skip
    number = image["number"]
    await client.update_image(number, {"name": "changed"}, unset=["properties.os_distro"], base_version=1)
    await client.update_image(number, set_members={"p2": {"status": "accepted"}}, remove_locations=["k2"])
    for letter in "xy":  # a history that is too long for the image's row
        await client.update_image(number, {f"properties.{letter * 120}": ""})
    gone = await client.create_image(attributes={"name": "gone", "owner": "other", "visibility": "public"})
    archived = await client.create_image(attributes={"name": "archived"})
    await client.delete_image(archived["number"])
    archived_us = queries.counts(peer.reads.view())["time_us"]
    await client.delete_image(gone["number"])
    kept = await client.create_image(locations=[location("k3"), location("k4", "ams")])
    await client.delete_image(kept["number"])
    await client.confirm_deletions("ams", [kept["number"]])
    await client.allocate_ids(3)
    inside = {"op": "create_image", "uuid": uuid_of("atomic"), "attributes": {"visibility": "community"}}
    await client.batch([inside, {"op": "allocate_ids", "count": 1}], atomic=True)
    await peer.proposer.propose([{"op": "delete_image", "image": {"number": 999}, "key": "refused", "actor": {}}])
    await drain(client)
    imports = [imported(alias) for alias in ("unfinished", "withdraw", "finish")]
    imports += [{"op": f"{verb}_import", "uuid": uuid_of(verb)} for verb in ("withdraw", "finish")]
    await client.import_batch("fra", imports)
    await client.register_zone("lon", all_projects=True)
    await client.create_image(attributes={"status": "active"}, home_zone="lon", locations=[location("k5", "lon")])
    for _ in range(2):  # the zone, then its images
        await client.retire_zone("lon", "ams")
    await client.set_places("fra", {"default": ["1f"]})
    await client.set_doubts("fra", {"problem": None, "owners": ["other"], "kept": []}, {"default": 1})
    drilled = await client.create_image(
        attributes={"status": "active"}, locations=[location("k6")],
        properties={"image_type": "backup", "instance_uuid": "db"},
    )  # fmt: skip
    await client.record_drill("ams", drilled["uuid"], "no output")
    finding = {"server": "mail", "project": "demo", "name": "mail", "result": "failed", "reason": "its host is down"}
    await client.report_servers("fra", [finding | {"lacks": ["vtpm"], "time": 1}], 2)
    record = {name: drilled[name] for name in ("uuid", "created_at", "updated_at", "status")}
    offered = {"image": record | {"locations": [location("k7", "ams")]}, "number": drilled["number"], "home": None}
    await client.offer_copy("ams", offered)
    await client.set_prefetched("ams", drilled["uuid"], location("k8", "ams"))
    await client.report_holdings("ams", {"prefetches": True, "held": [1], "lacking": {"failed": [2]}, "replaced": [2]})
    await client.forget_servers([{"server": "web", "project": "demo"}], runs_of="ams")
    await client.restrict_zone("fra", ["demo", "other"], force=True)
    await client.set_rule("twice", {"copies": 2, "projects": ["demo"], "keep_s": 60})
    await peer.proposer.propose([{"op": "apply_rules", "actor": {}}, {"op": "expire_keys", "actor": {}}])
    await client.compact(floor=(await client.image_history(gone["number"]))["acts"][-1]["revision"] + 1)
    await peer.proposer.propose([{"op": "add_archive_file", "digest": bytes(16), "size": 1}])  # which expires
    await Archiver(peer, ArchiveKeeper(peer)).run_pass(archived_us)


async def drain(client: Client) -> None:
    """A session with numbers of its block, refusals and a seal, and one that was fenced by the next."""
    for alias in ("older", "newer"):
        session, before = uuid_of(alias), wire.CHAIN_START
        opened = await client.open_session(
            gateway="fra-1", zone="fra", session=session, highest_sequence=0, acked_sequence=0,
            acked_hash=wire.CHAIN_START,
        )  # fmt: skip
        block = await client.grant_block(gateway="fra-1", session=session, size=10, token=opened["token"])
        inner = [
            {
                "op": "create_image",
                "uuid": uuid_of(alias),
                "attributes": {},
                "number": block["first"],
                "home_zone": "fra",
            },
            {"op": "update_image", "image": {"sequence": 1}, "set": {"name": alias, "tags": ["t"]}},
            {"op": "update_image", "image": {"number": block["first"]}, "set": {"protected": True}},
            {"op": "delete_image", "image": {"number": block["first"]}},
            {"op": "nothing that is known"},
        ]
        for sequence, command in enumerate(inner, 1):
            payload = wire.pack(command)
            operation = {"sequence": sequence, "previous_hash": before, "payload": payload}
            await client.session_operations(session, [operation], gateway="fra-1")
            before = wire.chain_hash(before, payload)
    await client.seal_blocks("fra-1")


async def make_peer(directory: Path, kept: Path) -> dict[str, Any]:
    async with registry(directory, limits=LIMITS) as cluster, cluster.client() as client:
        await fill(client, cluster.peers["a"])
        await client.revoke(Revocation.make(load_authority(cluster.directory), "client", "app"))
        await cluster.stop("a")
        # Another epoch begins as it does after the loss of a quorum.
        settings = cluster.configs["a"]
        file = cluster.directory / "a" / "raftreg.toml"
        recovery.from_survivor(Configured(file, settings), id_floor=None, now_us=time.time_ns() // 1000)
        await cluster.start("a")
        await cluster.leader()
        await client.create_image(attributes={"name": "of the second epoch"})
        await client.recover_restriction("fra", ["demo"])
        raft = cluster.peers["a"].raft

        async def on_disk() -> bool:
            return raft.commits.is_checkpointed

        await until(on_disk)
        await cluster.stop("a")
        add_meta_rows(settings.data_dir)
        backup.create_at(settings.data_dir, "a", LIMITS, kept / "registry.backup")
        pack_store(settings.data_dir / "store", kept / "peer.tar.xz")
        return found_in(settings.data_dir)


def add_meta_rows(data_dir: Path) -> None:
    """What only a peer of several, or one whose disk was replaced, has written."""
    store = Store(data_dir, map_size_bytes=MAP_SIZE_BYTES)
    store.put_positions({"b": Position(1, 7, "0123456789abcdef")})
    store.put_recovered(1, 5)
    store.put_voters_met(1, 1, 5)
    store.commit()
    store.close()


def found_in(data_dir: Path) -> dict[str, Any]:
    """What a peer's store holds, as this release reads it."""
    store = Store(data_dir, map_size_bytes=MAP_SIZE_BYTES, read_only=True)
    try:
        view = store.view()
        rows = Counter(key[:1].hex() for key, _ in view.scan(b"\x00", b"\xff"))
        head = tables.read_head(view)
        return {
            "level": head.level,
            "applied": head.applied,
            "digest": machine.digest(view),
            "counts": queries.counts(view),
            "rows": dict(sorted(rows.items())),
            "epoch": store.identity.epoch,
            "ops": sorted({command["op"] for _, commands in entries(store) for command in commands}),
            "images": [
                [image["number"], image["uuid"], image["name"]] for image in queries.state_chunk(view, 0, 100)[0]
            ],
        }
    finally:
        store.close()


def entries(store: Store) -> list[tuple[bytes | None, list[dict[str, Any]]]]:
    """(payload, commands) of every log entry behind the first, as apply gets them."""
    regular = engine.regular_entry(b"")
    payloads = [command[1:] if command[:1] == regular else None for command, _, _ in store.load_log()[1:]]
    return [(payload, msgpack.unpackb(payload)[2] if payload is not None else []) for payload in payloads]


# -- the gateway --------------------------------------------------------------------------------------------------


async def make_gateway(directory: Path, kept: Path) -> dict[str, Any]:
    """Writes that were drained, that the registry refused, and that wait for it; an image that was deleted."""
    async with registry(directory, limits=LIMITS) as cluster:
        async with cluster.client() as client:
            await client.set_metadef("OS::Compute::Quota", {"visibility": "public", "tags": [{"name": "t"}]})
        async with running(directory / "zone", registry=cluster) as zone:
            image = await zone.create_active(b"bytes", name="drained")
            await zone.rename(image, "renamed")
            deleted = await zone.create(name="deleted")
            await zone.drained()
            assert await zone.status("DELETE", deleted["self"]) == 204
            await zone.drained()
            await cluster.stop("a")
            await zone.create(name="refused", id=TAKEN)
        await cluster.start("a")
        async with cluster.client() as client:
            await client.create_image(uuid=TAKEN, attributes={"name": "theirs", "visibility": "public"})
        async with running(directory / "zone", registry=cluster) as zone:
            await zone.drained_but_parked()
            await cluster.stop("a")
            pending = await zone.create(name="pending", tags=["t"])
            await zone.rename(pending, "pending still")
            await stage_and_import(zone)
            expected = await found_by(zone)
            with zone.gateway.store.transaction() as txn:
                txn.put_row("far_garbage", b"a far key", {"zone": "ams"})
                txn.put_row("deposits", b"their key", {"uuid": pending["id"], "from": "ams", "since_us": 1})
                txn.put("outside", UUID(pending["id"]).bytes, b"")
                add_rows_of_deletions(txn, zone.gateway, deleted["id"])
            zone.gateway.machine.blobs.cached.pin(TAKEN, 1, "operator")
        # A running gateway's garbage collection may remove these rows.
        with closing(open_store(zone.gateway.config)) as store, store.transaction() as txn:
            txn.put_row("uploads", b"a key", {"uuid": pending["id"]})
            txn.put_row("garbage", b"another key", {"since_us": 1})
        pack_store(directory / "zone" / "data" / "store", kept / "gateway.tar.xz")
        return expected


def add_rows_of_deletions(txn: Txn, gateway: Gateway, uuid: str) -> None:
    """Of an image that a resync missed, and of one that may be undeleted."""
    own: Any = [location("00" * 16)]
    image: Any = {"uuid": uuid, "number": 1, "locations": own}
    txn.put_row("unseen", UUID(uuid).bytes, {"image": image, "since_us": 1, "fate": "unknown"})
    txn.put("confirmations", u64(1), b"")
    gateway.blobs.ledger.trash._delay_ms = 1 << 40
    gateway.blobs.ledger.trash.put(txn, image | {"uuid": TAKEN, "properties": {}, "status": "queued"}, own, 1)


async def stage_and_import(zone: Zone) -> None:
    """An image whose staged data wait, and one whose data were imported."""
    for name in ("staged", "imported"):
        image = await zone.create(name=name, disk_format="raw", container_format="bare")
        headers = {"Content-Type": "application/octet-stream"}
        assert await zone.status("PUT", f"{image['self']}/stage", data=b"bytes", headers=headers) == 204
    body = {"method": {"name": "glance-direct"}}
    assert await zone.status("POST", f"{image['self']}/import", json=body) == 202
    await until_so(lambda: not zone.gateway.activity.jobs.unfinished(), "the import to end")


async def found_by(zone: Zone) -> dict[str, Any]:
    """What a gateway finds in its store."""
    images = (await zone.get("/v2/images"))["images"]
    read = zone.gateway.store.committed()
    queue = zone.gateway.db.queue
    return {
        "images": sorted([image["name"], image["status"]] for image in images),
        "imports": [job.status for job in zone.gateway.activity.jobs.committed()],
        "pending": [[write.command["op"], write.uuid] for write in queue.pending(read)],
        "parked": [row["reason"]["code"] for row in queue.parked(read)],
    }


# -- files --------------------------------------------------------------------------------------------------------


def pack_store(store: Path, archive: Path) -> None:
    """An LMDB environment without free pages, compressed."""
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory) / "copy"
        copy.mkdir()
        with lmdb.open(str(store), max_dbs=64, readonly=True) as env:
            env.copy(str(copy), compact=True)
        with tarfile.open(archive, "w:xz") as tar:
            tar.add(copy / "data.mdb", "data.mdb")
            if (store / "archive").exists():
                tar.add(store / "archive", "archive")


def unpack_store(archive: Path, store: Path) -> None:
    """The environment as it was."""
    store.mkdir(parents=True)
    with tarfile.open(archive) as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", None)  # from Python 3.11.4 on
        tar.extractall(store)


async def make(kept: Path, directory: Path) -> dict[str, Any]:
    """Makes the files in `kept`, with `directory` for the work; what must be found in them."""
    expected = {"peer": await make_peer(directory / "peer", kept)}
    expected["gateway"] = await make_gateway(directory / "gateway", kept)
    with Backup(kept / "registry.backup") as saved:
        expected["backup"] = {"revision": saved.label.revision, "log_last": saved.label.log_last}
    return expected
