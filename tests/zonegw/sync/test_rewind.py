"""A rewind that is interrupted at any point is completed after the restart, with the same result."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from zonegw.config.limits import Limits
from zonegw.database import schema
from zonegw.database.catalogue import Catalogue
from zonegw.database.local_store import LocalStore
from zonegw.database.quarantine import Quarantine
from zonegw.database.store import DamagedRow, pack, u64
from zonegw.database.write_queue import Session, WriteQueue
from zonegw.images.attributes import DEFAULTS
from zonegw.records import HandshakeAnswer
from zonegw.sync.rewind import Contradiction, Rewind

LIMITS = Limits(rewind_batch_max=2)
WRITES = 7
KNOWN = 2


def answered(epoch: int, last_sequence: int, last_hash: bytes) -> HandshakeAnswer:
    return {
        "epoch": epoch, "last_sequence": last_sequence, "last_hash": last_hash, "follows": None, "token": 1,
        "diverged": False, "epoch_revision": 1, "epoch_began": 1, "revision": 1,
    }  # fmt: skip


class PowerCut(BaseException):
    """No `Exception`: the code can't handle a power cut."""


class Side:
    """A gateway's store with acked creates, each with its position as its number."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.session = Session("s", 1, epoch=1)
        self.open()
        self.hashes = [self.session.acked_hash]
        for n in range(1, WRITES + 1):
            self.create(n)
        self.store.commit()

    def open(self) -> None:
        self.store = LocalStore(self.directory, LIMITS)
        self.queue, self.catalogue = WriteQueue(LIMITS), Catalogue()
        self.rewind = Rewind(self.store, self.queue, self.catalogue, LIMITS)
        self.session = self.queue.session(self.store.read()) or self.session

    def create(self, n: int, *, acked: bool = True) -> None:
        with self.store.transaction() as txn:
            uuid = str(UUID(int=n))
            command: Any = {
                "op": "create_image", "uuid": uuid, "attributes": {**DEFAULTS, "name": str(n), "owner": "p"},
                "properties": {}, "tags": [], "home_zone": "fra", "created_at": n,
            }  # fmt: skip
            write = self.queue.get(txn, self.queue.append(txn, uuid, command))
            assert write is not None
            self.queue.mark_sent(txn, self.session, write, command)
            if acked:
                self.queue.ack(txn, self.session, write, {"number": n, "version": 1, "revision": n})
                self.hashes.append(self.session.acked_hash)

    def begin(self, last_hash: bytes | None = None) -> None:
        answer = answered(2, KNOWN, last_hash or self.hashes[KNOWN])
        with self.store.transaction() as txn:
            self.rewind.begin(txn, self.session, answer)

    def rewind_all(self) -> None:
        while self.rewind.step():
            self.store.commit()

    def crash(self) -> None:
        """Simulate a crash: everything that is not committed is lost."""
        self.store.close(commit=False)
        self.open()

    def rewound(self) -> None:
        """All missing writes are pending again, once and in order, and visible."""
        read = self.store.read()
        pending = list(self.queue.pending(read))
        assert [write.command.get("number") for write in pending] == list(range(KNOWN + 1, WRITES + 1))
        assert all(write.reoffered and write.sequence is None for write in pending)
        assert read.count("retained") == KNOWN
        for n in range(KNOWN + 1, WRITES + 1):
            shown = self.catalogue.by_number(read, n)
            assert shown is not None
            assert shown["name"] == str(n)
        session = self.queue.session(read)
        assert session is not None
        assert session.acked_sequence == session.highest_sequence == KNOWN
        assert session.acked_hash == session.highest_hash == self.hashes[KNOWN]
        assert [reoffer["writes"] for reoffer in self.rewind.reoffers(read)] == [WRITES - KNOWN]
        assert not self.rewind.is_under_way(read)


@pytest.fixture
def side(tmp_path: Path) -> Iterator[Side]:
    side = Side(tmp_path / "store")
    yield side
    side.store.close()


def test_writes_that_the_registry_lacks_are_pending_again_with_their_numbers(side: Side) -> None:
    side.begin()
    side.rewind_all()
    side.rewound()


def test_unanswered_writes_are_sent_after_the_rewound_ones(side: Side) -> None:
    side.create(WRITES + 1, acked=False)
    side.begin()
    side.rewind_all()
    pending = list(side.queue.pending(side.store.read()))
    assert [write.sequence for write in pending] == [None] * (WRITES + 1 - KNOWN)
    with side.store.transaction() as txn:
        for write in pending:
            side.queue.mark_sent(txn, side.session, write, write.command)
    assert [write.sequence for write in pending] == list(range(KNOWN + 1, WRITES + 2))
    assert pending[0].previous_hash == side.hashes[KNOWN]


def test_a_rewound_update_keeps_the_base_version_that_it_was_sent_with(side: Side) -> None:
    """That version included the zone's own changes. The backup may have them, and only this zone knows that they are
    its own."""
    uuid = str(UUID(int=1))
    places: dict[str, list[Any]] = {"add_locations": [], "remove_locations": []}
    command: Any = {
        "op": "update_image", "image": {"number": None, "uuid": uuid}, "set": {"name": "n"}, "unset": [],
        "base_version": 1, **places,
    }  # fmt: skip
    with side.store.transaction() as txn:
        write = side.queue.get(txn, side.queue.append(txn, uuid, command, epoch=1))
        assert write is not None
        side.queue.mark_sent(txn, side.session, write, command | {"base_version": 5})
        side.queue.ack(txn, side.session, write, {"number": 1, "version": 6, "revision": 9})
    side.begin()
    side.rewind_all()
    *_, update = side.queue.pending(side.store.read())
    assert update.command == command | {"base_version": 5, "image": {"number": 1, "uuid": uuid}}
    assert update.epoch == 1


@pytest.mark.parametrize("at", range(1, WRITES - KNOWN + 1))
def test_a_crash_during_a_rewind_does_not_change_its_result(
    side: Side, monkeypatch: pytest.MonkeyPatch, at: int
) -> None:
    """The process crashes while it puts write number `at` back into the overlay."""
    side.begin()
    side.store.commit()
    laid = 0
    restore_patch = side.catalogue.restore_patch

    def cut(*arguments: Any) -> None:
        nonlocal laid
        laid += 1
        if laid == at:
            raise PowerCut
        restore_patch(*arguments)

    monkeypatch.setattr(side.catalogue, "restore_patch", cut)
    with pytest.raises(PowerCut):
        side.rewind_all()
    side.crash()
    assert side.rewind.is_under_way(side.store.read())
    assert side.queue.depth(side.store.read()) == (at - 1) // 2 * 2
    side.rewind_all()
    side.rewound()


def test_a_different_operation_in_the_registry_ends_the_rewind_with_a_contradiction(side: Side) -> None:
    side.begin(last_hash=bytes(16))
    with pytest.raises(Contradiction, match="operation 2 of the session"):
        side.rewind_all()
    read = side.store.read()
    assert not side.rewind.is_under_way(read)
    assert side.rewind.reoffers(read) == []


@pytest.mark.parametrize("position", range(KNOWN, WRITES + 1))
@pytest.mark.parametrize("damage", ["row", "write"])
def test_a_damaged_write_is_named_and_the_others_are_rewound_without_it(side: Side, position: int, damage: str) -> None:
    quarantine = Quarantine(side.store, LIMITS, lambda: 0)
    with side.store.transaction() as txn:
        row = txn.row(schema.RETAINED, u64(position))
        txn.put("retained", u64(position), b"\xc1" if damage == "row" else pack(row | {"write": {"uuid": 1}}))
    try:
        side.begin()
        side.rewind_all()
    except DamagedRow as error:
        with side.store.transaction() as txn:
            quarantine.move(txn, schema.RETAINED, error.key, error)
    if not side.rewind.reoffers(side.store.read()):
        if not side.rewind.is_under_way(side.store.read()):
            side.begin()
        side.rewind_all()
    read = side.store.read()
    others = [n for n in range(KNOWN + 1, WRITES + 1) if n != position]
    assert [write.position for write in side.queue.pending(read)] == others
    (reoffer,) = side.rewind.reoffers(read)
    assert reoffer["writes"] == len(others)
    assert reoffer["missing"] >= WRITES - KNOWN - len(others)


def test_a_second_epoch_during_a_rewind_rewinds_everything_that_it_lacks(side: Side) -> None:
    """The second epoch is from an older backup, which has one operation less."""
    side.begin()
    side.rewind.step()
    answer = answered(3, 1, side.hashes[1])
    with side.store.transaction() as txn:
        side.rewind.begin(txn, side.session, answer)
    side.rewind_all()
    pending = list(side.queue.pending(side.store.read()))
    assert [write.command.get("number") for write in pending] == list(range(2, WRITES + 1))
    assert [reoffer["writes"] for reoffer in side.rewind.reoffers(side.store.read())] == [WRITES - 1]


def test_nothing_is_rewound_if_the_registry_lacks_nothing(side: Side) -> None:
    answer = answered(2, WRITES, side.hashes[WRITES])
    with side.store.transaction() as txn:
        side.rewind.begin(txn, side.session, answer)
    assert not side.rewind.is_under_way(side.store.read())
    assert side.store.read().count("retained") == WRITES


@pytest.mark.parametrize("batch", [1, 3, 100])
def test_expired_writes_of_all_sessions_count_as_missing(side, batch):
    for ordinal in (2, 3):
        side.session = Session(f"s{ordinal}", ordinal, epoch=1)
        side.create(10 * ordinal)
        side.create(10 * ordinal + 1)
    pruning = WriteQueue(Limits(prune_batch_max=batch))
    with side.store.transaction() as txn:
        txn.put_row("meta", b"losses", [{"session": "s", "ordinal": 1}, {"session": "s2", "ordinal": 2}])
        for _ in range(txn.count("retained")):
            pruning.prune(txn, under_pressure=True)
        follows = {"session": "s", "last_sequence": KNOWN}
        side.rewind.begin(txn, side.session, answered(2, 0, bytes(16)) | {"follows": follows})
    side.rewind_all()
    (reoffer,) = side.rewind.reoffers(side.store.read())
    assert (reoffer["writes"], reoffer["missing"]) == (0, WRITES - KNOWN + 4)
