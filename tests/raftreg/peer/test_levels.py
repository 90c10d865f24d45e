"""The feature level: who holds it back, its rise with a migration, what comes before and after, and the way back."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from raftreg import errors
from raftreg.backup import create as backup
from raftreg.backup import file as backup_file
from raftreg.config import Limits
from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from raftreg.peer import levels
from raftreg.raft.journal import Journal
from raftreg.raft.snapshots import Snapshots
from raftreg.state import commands, machine, queries
from raftreg.state.encoding import tables
from raftreg.state.encoding.tables import MIGRATION, UnknownLevel, pack
from raftreg.storage import store as store_module
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import initialise
from raftreg.storage.snapshot_file import ChunkWriter, read_chunk, write_snapshot
from raftreg.storage.store import Store
from raftreg.stored_peer import require_readable
from tests.harness.gateway import running
from tests.harness.gateway import until as gateway_until
from tests.harness.next_release import pretend
from tests.harness.raft.tls_peers import Group, hello, send_first_frame
from tests.harness.registry import Registry, registry, until
from tests.harness.state_life import Gateway, Life, a_state, create
from zonegw.sync import uplink

BEFORE = tables.FEATURE_LEVEL
LEVEL = BEFORE + 1
RAISE = {"op": "raise_level", "level": LEVEL}
IMAGES = 5


@contextlib.contextmanager
def next_release() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        pretend(patch, LEVEL)
        yield


def marks(view: tables.View) -> list[Any]:
    return [image.get("mark") for image in queries.state_chunk(view, 0, 100)[0]]


# -- apply --------------------------------------------------------------------------------------------------------


def test_a_level_rises_in_bounded_steps_and_is_in_force_with_the_last_one(life: Life) -> None:
    life.do(*(create(f"image {number}") for number in range(IMAGES)))
    with next_release():
        for step in range(2):
            assert life.ok(RAISE) == {"level": BEFORE, "more": True, "revision": IMAGES}
            head = tables.read_head(life.view)
            assert (head.level, head.format) == (BEFORE, LEVEL)
            assert marks(life.view) == [0] * 2 * (step + 1) + [None] * (IMAGES - 2 * (step + 1))
            assert life.refused({"op": "allocate_ids", "count": 1, "reason": "early"})["code"] == "invalid"
        assert life.ok(RAISE) == {"level": LEVEL, "more": False, "revision": IMAGES + 1}
        assert marks(life.view) == [0] * IMAGES
        assert life.view.get(MIGRATION) is None
        (change,) = life.changes(IMAGES)
        assert (change["kind"], change["op"], change["level"]) == ("level", "raise_level", LEVEL)
        assert life.ok({"op": "mark_image", "number": 3})["mark"] == 1
        assert life.ok({"op": "allocate_ids", "count": 1, "reason": "now"})["first"] == IMAGES + 1


def test_raising_again_changes_nothing_and_no_level_is_skipped(life: Life) -> None:
    with next_release():
        assert life.ok(RAISE)["level"] == LEVEL
        before = life.digest()
        assert life.ok(RAISE) == {"level": LEVEL, "more": False, "revision": 1}
        assert life.refused({"op": "raise_level", "level": LEVEL + 2})["code"] == "level_skipped"
        assert life.digest() == before


def test_the_digest_tells_one_level_from_another(tmp_path: Path, life: Life) -> None:
    with next_release(), a_state(tmp_path, "other") as view:
        other = Life(view)
        assert life.digest() == other.digest()
        life.do()
        other.do()
        head = tables.read_head(view)
        head.level = LEVEL
        tables.write_head(view, head)
        assert life.digest() != other.digest()


def test_before_the_level_is_raised_a_newer_release_gives_the_results_of_the_older_one(
    tmp_path: Path, life: Life
) -> None:
    """A command of the next release that a gateway sends too early: its refusal is stored, so its text must not
    change."""
    early: list[Any] = [
        {"op": "mark_image", "number": 1},
        {"op": "allocate_ids", "count": 1, "reason": "early"},
        {"op": "atomic", "operations": [{"op": "allocate_ids", "count": 1, "reason": "early"}]},
    ]

    def live(one: Life) -> list[Any]:
        gateway = Gateway(one)
        gateway.open()
        carried = [gateway.send(command) for command in early]
        return [*carried, *one.do(*early[1:], {**early[1], "key": "once"})]

    with next_release(), a_state(tmp_path, "newer") as view:
        newer = Life(view)
        results = live(newer)
        digest = newer.digest()
    assert live(life) == results
    assert all(result["error"]["code"] == "invalid" for result in results)
    assert life.digest() == digest


@pytest.mark.parametrize("command", [RAISE, {"op": "mark_image", "number": 1}])
def test_an_older_release_stops_at_an_entry_that_it_does_not_know(life: Life, command: dict[str, Any]) -> None:
    with pytest.raises((UnknownLevel, machine.UnknownEntry), match=f"feature level {LEVEL}|upgrade this peer"):
        life.do(command)


def test_a_command_of_a_newer_level_never_gets_into_the_log_before_it_is_in_force(life: Life) -> None:
    nested: dict[str, Any] = {
        "op": "atomic",
        "operations": [create("a"), {"op": "allocate_ids", "count": 1, "reason": "x"}],
    }
    newer: list[Any] = [nested, {"op": "mark_image", "number": 1}, {"op": "allocate_ids", "count": 1, "reason": "x"}]
    with next_release():
        assert [commands.level_of(command) for command in newer] == [LEVEL] * 3
        assert commands.level_of({"op": "allocate_ids", "count": 1}) == FEATURE_LEVEL_MIN
        for command in newer:
            with pytest.raises(errors.LevelNotInForce, match=f"needs feature level {LEVEL}, and {BEFORE} is in force"):
                levels.admit(life.view, [commands.validate(create("b")), command])
        old: list[Any] = [RAISE, {"op": "allocate_ids", "count": 1}]
        levels.admit(life.view, old)
        life.ok(RAISE)
        levels.admit(life.view, newer)


# -- stores, snapshots, backups -----------------------------------------------------------------------------------


def written_by_the_next_release(directory: Path, *, level: int) -> None:
    """A peer's directory with images and the beginning of a log."""
    initialise(directory, cluster_id="c", peer="a", peers="a")
    with next_release():
        store = Store(directory, map_size_bytes=1 << 26)
        machine.apply(store.view(), 2, pack([1, 1, [create(f"image {n}") for n in range(IMAGES)]]))
        while queries.level(store.view()) < level:
            index = machine.applied_index(store.view()) + 1
            step = RAISE | {"level": queries.level(store.view()) + 1}
            machine.apply(store.view(), index, pack([1, 2, [step]]))
        applied = machine.applied_index(store.view())
        for index in range(1, applied + 1):
            store.put_log(index, 1, b"\x00entry")
        store.put_hard_state(1, None)
        store.commit()
        store.close()


def opened(directory: Path) -> Store:
    return require_readable(Store(directory, map_size_bytes=1 << 26))


def test_before_the_level_is_raised_the_previous_release_reads_a_store_of_the_next_one(tmp_path: Path) -> None:
    written_by_the_next_release(tmp_path / "a", level=BEFORE)
    store = opened(tmp_path / "a")
    machine.validate_state(store.view())
    assert queries.counts(store.view())["images"] == IMAGES
    with next_release():
        digest = machine.digest(store.view())
    assert machine.digest(store.view()) == digest
    store.close()


def test_unknown_fields_of_the_next_release_are_ignored(tmp_path: Path) -> None:
    limits = Limits(map_size_bytes=1 << 26, db_soft_limit_bytes=1 << 25, disk_reserve_bytes=0)
    written_by_the_next_release(tmp_path / "a", level=BEFORE)
    with next_release(), pytest.MonkeyPatch.context() as patch:
        genuine = asdict
        patch.setattr(store_module, "asdict", lambda identity: {**genuine(identity), "later": 1})
        store = opened(tmp_path / "a")
        store.put_identity(store.identity)
        store.commit()
        store.close()
        patch.setattr(backup_file, "vars", lambda label: {**label.__dict__, "later": 1}, raising=False)
        backup.create_at(tmp_path / "a", "a", limits, tmp_path / "backup")
    store = opened(tmp_path / "a")
    assert store.identity.peer == "a"
    store.close()
    assert backup.verify(tmp_path / "backup")[0].peer == "a"


@pytest.mark.parametrize("steps", [1, 3])
def test_once_a_level_is_being_raised_the_previous_release_refuses_the_store(tmp_path: Path, steps: int) -> None:
    written_by_the_next_release(tmp_path / "a", level=BEFORE)
    with next_release():
        store = opened(tmp_path / "a")
        for _ in range(steps):
            index = machine.applied_index(store.view()) + 1
            machine.apply(store.view(), index, pack([1, 2, [RAISE]]))
        store.commit()
        store.close()
    with pytest.raises(StoreError, match=f"feature level {LEVEL}, this release reads up to {BEFORE}: start a release"):
        opened(tmp_path / "a")
    with next_release():
        opened(tmp_path / "a").close()


def snapshot_of(directory: Path, file: Path) -> str:
    """Writes the state of a store as a snapshot; its digest."""
    store = opened(directory)
    store.commit()
    with file.open("wb") as spool:
        index = machine.applied_index(store.view())
        write_snapshot(store.begin_read(), index, ChunkWriter(spool, 1 << 16), lambda _rows: None)
    digest = machine.digest(store.view())
    store.close()
    return digest


def test_a_snapshot_of_a_newer_level_is_installed_by_a_release_that_supports_it_and_ends_any_other(
    tmp_path: Path,
) -> None:
    written_by_the_next_release(tmp_path / "a", level=LEVEL)
    with next_release():
        digest = snapshot_of(tmp_path / "a", tmp_path / "spool")
    initialise(tmp_path / "b", cluster_id="c", peer="b", peers="ab")
    store = opened(tmp_path / "b")
    reasons: list[str] = []

    def fatal(reason: str) -> None:
        reasons.append(reason)

    snapshots = Snapshots(
        store, Journal(store), Limits(), applied_index=machine.applied_index, buffered=lambda _peer: 0,
        fatal=fatal, threaded=False, peers=None,
    )  # fmt: skip

    def received() -> list[bool]:
        with (tmp_path / "spool").open("rb") as spool:
            return [snapshots.setTransmissionData([chunk]) for chunk in iter(lambda: read_chunk(spool), None)]

    with pytest.raises(UnknownLevel):
        received()
    assert [f"start a release that supports feature level {LEVEL}" in reason for reason in reasons] == [True]
    with next_release():
        assert received()[-1]
        snapshots.deserialize()
        assert machine.digest(store.view()) == machine.recompute_digest(store.view()) == digest
    store.close()


def test_a_backup_of_a_newer_level_is_refused_with_what_to_do(tmp_path: Path) -> None:
    written_by_the_next_release(tmp_path / "a", level=LEVEL)
    limits = Limits(map_size_bytes=1 << 26, db_soft_limit_bytes=1 << 25, disk_reserve_bytes=0)
    with next_release():
        backup.create_at(tmp_path / "a", "a", limits, tmp_path / "backup")
        assert backup.verify(tmp_path / "backup")[0].images == IMAGES
    with pytest.raises(backup.BackupError, match=f"start a release that supports feature level {LEVEL}"):
        backup.verify(tmp_path / "backup")


# -- hellos -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        (
            {"level": BEFORE},
            f"it supports feature level {BEFORE}, the registry has level {LEVEL}: start a newer release there",
        ),
        ({"level": "new"}, "incomplete or malformed"),
        ({"level": LEVEL}, None),
        ({"level": LEVEL + 1, "of_a_later_release": {"unknown": True}}, None),
    ],
)
async def test_a_peer_that_supports_less_than_the_level_in_force_is_refused_at_its_hello(
    tmp_path: Path, changes: dict[str, Any], error: str | None
) -> None:
    made = Group(tmp_path, "ab")
    with next_release():
        store = opened(tmp_path / "a")
        machine.apply(store.view(), 2, pack([1, 2, [RAISE | {"level": BEFORE}, RAISE]]))
        # The harness's list machine counts for itself.
        store.view().put(b"applied", b"1")
        store.commit()
        store.close()
        await made.start("a")
        try:
            answer = await send_first_frame(made.addresses["a"], made.configs["b"].tls, hello(**changes))
            assert answer is not None
            assert error in answer["error"] if error else "error" not in answer
        finally:
            await made.stop("a")


# -- a registry ---------------------------------------------------------------------------------------------------


async def raised(cluster: Registry) -> dict[str, Any]:
    """What the leader says of levels."""
    async with cluster.client(at=await cluster.leader()) as client:
        level: dict[str, Any] = (await client.status())["level"]
        return level


async def digests(cluster: Registry) -> set[str]:
    """The digests of all peers at one index."""

    async def level_index() -> bool:
        return len({peer.raft.applied for peer in cluster.peers.values()}) == 1

    await until(level_index)
    return {machine.digest(peer.store.view()) for peer in cluster.peers.values()}


@pytest.mark.slow
async def test_a_registry_raises_its_level_once_every_member_supports_it(tmp_path: Path) -> None:
    """Voters of this release, then of the next one: held back by one that is away, then raised with a migration in many
    steps. The digests agree, also after a restart."""
    async with registry(tmp_path, "abc", level=BEFORE) as cluster, cluster.client() as client:
        for number in range(IMAGES):
            await client.create_image(attributes={"name": f"image {number}"})
        assert await client.raise_level() == BEFORE, "no peer supports more"
        with pytest.raises(
            errors.LevelHeldBack, match=rf"voter a \(supports {BEFORE}\), voter b \(supports {BEFORE}\)"
        ):
            await client.raise_level(LEVEL)
        assert await raised(cluster) == {
            "in_force": BEFORE, "raising": False, "highest": BEFORE, "held": False, "awaited": [], "rises_in_s": None,
            "members": [{"kind": "voter", "name": name, "level": BEFORE} for name in "abc"],
        }  # fmt: skip
        await cluster.stop_all()
        with next_release():
            await cluster.start("a")
            await cluster.start("b")
            await cluster.leader()
            with pytest.raises(errors.LevelHeldBack, match=r"voter c \(unreachable\)") as held:
                await client.raise_level()
            assert held.value.details["by"] == [{"kind": "voter", "name": "c", "level": None}]
            with pytest.raises(errors.LevelNotInForce):
                await client.batch([{"op": "allocate_ids", "count": 1, "reason": "early", "key": "k"}])
            await cluster.start("c")
            leader = cluster.peers[await cluster.leader()]
            await until(lambda: _all_linked(leader))
            assert await client.raise_level() == LEVEL
            (early,) = await client.batch([{"op": "allocate_ids", "count": 1, "reason": "now", "key": "k"}])
            assert "ok" in early
            assert len(await digests(cluster)) == 1
            assert marks(leader.store.view()) == [0] * IMAGES
            with pytest.raises(errors.BadRequest, match="levels never go back"):
                await client.raise_level(BEFORE)
            await cluster.stop_all()
            for name in "abc":
                await cluster.start(name)
            assert (await raised(cluster))["in_force"] == LEVEL
            assert len(await digests(cluster)) == 1
            await cluster.stop_all()


async def _all_linked(leader: Any) -> bool:
    return set(leader.links.levels()) == set(leader.raft.others)


@pytest.mark.slow
async def test_an_interrupted_migration_continues_also_while_peers_are_away(tmp_path: Path) -> None:
    with next_release():
        async with registry(tmp_path, "abc", level=BEFORE) as cluster, cluster.client() as client:
            for number in range(IMAGES):
                await client.create_image(attributes={"name": f"image {number}"})
            leader = cluster.peers[await cluster.leader()]
            (step,) = await leader.proposer.propose([commands.validate(RAISE)])
            assert "ok" in step
            assert "more" in step["ok"]
            assert step["ok"]["more"]
            away = next(name for name in "abc" if name != leader.config.name)
            await cluster.stop(away)
            status = await client.status()
            assert (status["level"]["in_force"], status["level"]["raising"]) == (BEFORE, True)
            assert any(f"migration to feature level {LEVEL} is not complete" in error for error in status["errors"])
            with pytest.raises(errors.BadRequest, match=f"feature level {LEVEL} is in force or being migrated to"):
                await client.raise_level(BEFORE)
            assert await client.raise_level() == LEVEL
            assert marks(leader.store.view()) == [0] * IMAGES
            assert not any("migration" in error for error in (await client.status())["errors"])
            await cluster.start(away)
            assert len(await digests(cluster)) == 1


async def test_a_live_gateway_holds_the_level_back_and_a_later_one_is_refused(tmp_path: Path) -> None:
    with next_release():
        async with (
            registry(tmp_path, "a", level=BEFORE) as cluster,
            cluster.client("ams-1") as gateway,
            cluster.client() as client,
        ):
            await gateway.register_zone("ams")
            await gateway.register_gateway("ams", "ams-1", "https://ams-1")
            assert (await gateway.heartbeat("ams", "ams-1"))["level"] == BEFORE
            with pytest.raises(errors.LevelHeldBack, match=rf"gateway ams-1 \(supports {BEFORE}\)"):
                await client.raise_level()
            # Another leader has not heard of it yet, and must not take its silence for consent.
            await cluster.stop("a")
            await cluster.start("a")
            await cluster.leader()
            with pytest.raises(errors.LevelHeldBack, match=r"gateway ams-1 \(no heartbeat since the election\)"):
                await client.raise_level()
            await gateway.heartbeat("ams", "ams-1", level=LEVEL)
            assert await client.raise_level() == LEVEL
            with pytest.raises(
                errors.GatewayTooOld, match=f"ams-1 supports feature level {BEFORE}, the registry has level {LEVEL}"
            ):
                await gateway.heartbeat("ams", "ams-1")
            assert (await gateway.heartbeat("ams", "ams-1", level=LEVEL))["level"] == LEVEL


@pytest.mark.slow
async def test_a_gateway_that_was_not_upgraded_keeps_its_writes_and_reports_why(tmp_path: Path) -> None:
    """It came too late to hold the level back; upgraded, it drains what it had acknowledged meanwhile."""
    with next_release():
        async with registry(tmp_path, "a", level=BEFORE) as cluster, cluster.client() as client:
            async with running(tmp_path / "zone", registry=cluster) as zone:
                await zone.create(name="before")
                await zone.drained()
                with pytest.raises(errors.LevelHeldBack, match=rf"gateway fra-1 \(supports {BEFORE}\)"):
                    await client.raise_level()
            with pytest.MonkeyPatch.context() as upgraded:
                upgraded.setattr(uplink, "FEATURE_LEVEL", LEVEL)
                async with running(tmp_path / "zone", registry=cluster) as zone:
                    await zone.drained()
                    assert await client.raise_level() == LEVEL
            async with running(tmp_path / "zone", registry=cluster) as zone:
                link = zone.gateway.uplink
                await gateway_until(lambda: "gateway_too_old" in str(link.problem.text), "a refusal")
                assert not link.up
                await zone.create(name="meanwhile")
            with pytest.MonkeyPatch.context() as upgraded:
                upgraded.setattr(uplink, "FEATURE_LEVEL", LEVEL)
                async with running(tmp_path / "zone", registry=cluster) as zone:
                    await zone.drained()
            names = {image["name"] for image in (await client.list_images())["images"]}
            assert names == {"before", "meanwhile"}
