"""Trash: deleted images whose data this zone keeps for a delay, so that an operator can undelete them."""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple
from uuid import UUID

from raftreg.service import recovery_points
from zonegw.blobs.ledger import manifests
from zonegw.blobs.retention import Evidence, reasons
from zonegw.config.deletion import DeletionRules
from zonegw.database import former_names, level, listing, replicas
from zonegw.database.quarantine import skipped
from zonegw.database.running_clock import RunningClock
from zonegw.database.store import Txn, u64, unpack
from zonegw.records import Image, Location, Standing, TrashRow

HOUR_MS = 3_600_000
_NEVER_MS = 1 << 53  # when a last copy is due
_LOST_ZONES = b"kept.lost_zones"
_REVOKED = b"kept.revoked"


class Kept(NamedTuple):
    """A project's copies by rule in the trash. Of their `stored_bytes`, `last_bytes` are those of last copies."""

    images: int = 0
    stored_bytes: int = 0
    last_bytes: int = 0


class Trash:
    """`graves` has a `TrashRow` by UUID, `graves_due` the same keys in the order of `due_ms`.

    The delay counts only while the gateway runs (`RunningClock`), and only while the row's standing permits a
    deletion. A rule's copy of a backup is `undecided` at first (`zonegw.blobs.last_copies`).
    """

    def __init__(self, clock: RunningClock, rules: DeletionRules, zone: str) -> None:
        self.clock = clock
        self._zone = zone
        self._delay_ms = int(rules.delay_h * HOUR_MS)
        self._strangers_delay_ms = max(self._delay_ms, int(rules.strangers_delay_h * HOUR_MS))
        self._on_last_copy: Callable[[], None] = lambda: None

    def on_last_copy(self, listener: Callable[[], None]) -> None:
        self._on_last_copy = listener

    def put(self, txn: Txn, image: Image, own: list[Location], now_us: int, *, by_stranger: bool = False) -> bool:
        """Keep the data of a deleted image; False if no delay holds for them. A second delete of the image does not
        extend the delay, but may know of more data. `by_stranger`: see `DeletionRules`."""
        is_replica = self._zone in replicas.of(image)
        keep_ms = replicas.keep_s(image, self._zone) * 1000
        delay_ms = max(self._strangers_delay_ms if by_stranger else self._delay_ms, keep_ms)
        may_be_last = replicas.may_be_last(image, self._zone)
        evidence = Evidence("undecided" if may_be_last else "deleted", delay_ms / 1000)
        if (trashed := self.get(txn, image["uuid"])) is not None:
            self.remove(txn, trashed)
        elif reasons(evidence._replace(is_predecessor=bool(former_names.retained(txn, image["uuid"])))):
            trashed = {"image": image, "locations": [], "since_us": now_us, "due_ms": self.clock.now_ms() + delay_ms}
            self.clock.save(txn)
        else:
            return False
        known = {location["key"] for location in trashed["locations"]}
        trashed["locations"] += [location for location in own if location["key"] not in known]
        # An image that was deleted before the registry numbered it may have its number by now.
        trashed["image"]["number"] = image["number"] or trashed["image"]["number"]
        if may_be_last:
            trashed["due_ms"], trashed["delay_ms"] = _NEVER_MS, max(delay_ms, trashed.get("delay_ms", 0))
            trashed["standing"] = "undecided"
            txn.after_commit(self._on_last_copy)
        # From this level on, no gateway of an earlier release removes rows without counting them.
        if is_replica and level.in_force(txn) >= replicas.SERVERS_LEVEL:
            trashed["kept_bytes"] = sum(stored_bytes(txn, location) for location in trashed["locations"])
        _add(txn, trashed)
        return True

    def set_standing(self, txn: Txn, trashed: TrashRow, standing: Standing, found: Image) -> TrashRow:
        """Suspend or resume the delay, as the standing requires. `found` has the present number and locations."""
        left_ms = round(self.left_s(trashed) * 1000)
        new = trashed | {"standing": standing, "locations": found["locations"]}
        new["image"] = trashed["image"] | {"number": found["number"]}
        if standing in ("last", "unrecorded"):
            left_ms = max(left_ms, replicas.keep_s(found, self._zone) * 1000)
        if reasons(Evidence(standing)):
            new["due_ms"], new["delay_ms"] = _NEVER_MS, left_ms
        elif new.pop("delay_ms", None) is not None:
            new["due_ms"] = self.clock.now_ms() + left_ms
            new.pop("is_overdue", None)
            self.clock.save(txn)
        if new != trashed:
            self.remove(txn, trashed)
            _add(txn, new)
            if is_last(new):
                txn.after_commit(self._on_last_copy)
        return new

    def revoke_removal(self, txn: Txn) -> None:
        """A copy that has left the trash is a last copy again. `zonegw.blobs.last_copies` gets its record back."""
        txn.put_row("meta", _REVOKED, revoked_removals(txn) + 1)
        self.request_review(txn)

    def request_review(self, txn: Txn) -> None:
        """Have the last copies compared with the registry after the commit."""
        txn.after_commit(self._on_last_copy)

    def postpone(self, txn: Txn, trashed: TrashRow, seconds: float) -> None:
        """The delay is over, but something else retains the data: review them again then."""
        self.remove(txn, trashed)
        _add(txn, trashed | {"due_ms": self.clock.now_ms() + int(seconds * 1000) + 1, "is_overdue": True})

    def last_copies(self, txn: Txn, after: str = "") -> Iterator[TrashRow]:
        """In the order of their UUIDs, after this one."""
        for key, _ in txn.scan("graves_due", u64(_NEVER_MS) + bytes.fromhex(after.replace("-", "")) + b"\x00"):
            trashed = None
            with skipped("a last copy"):
                trashed = self.at(txn, key)
            if trashed is not None:
                yield trashed

    def get(self, txn: Txn, uuid: str) -> TrashRow | None:
        trashed: TrashRow | None = txn.row("graves", UUID(uuid).bytes)
        return trashed

    def all(self, txn: Txn) -> Iterator[TrashRow]:
        """In the order in which their delays end."""
        for key, _ in txn.scan("graves_due"):
            yield unpack(txn.get("graves", key[8:]) or b"")

    def remove(self, txn: Txn, trashed: TrashRow) -> None:
        """Delete the row; the caller decides what happens to the data."""
        txn.delete("graves", UUID(trashed["image"]["uuid"]).bytes)
        txn.delete("graves_due", _due_key(trashed))
        _count(txn, trashed, -1)

    def expired(self, txn: Txn, rows_max: int) -> list[bytes]:
        """Images whose delay has ended: their keys in `graves_due`."""
        due = txn.scan("graves_due", b"", u64(self.clock.now_ms() + 1))
        return [key for key, _ in islice(due, rows_max)]

    def at(self, txn: Txn, due: bytes) -> TrashRow:
        """The image with this key in `graves_due`."""
        trashed: TrashRow = txn.row("graves", due[8:])
        return trashed

    def left_s(self, trashed: TrashRow) -> float:
        """Seconds until the delay ends, if the gateway keeps running. Of a last copy: the whole delay."""
        left_ms = trashed.get("delay_ms", 0 if "is_overdue" in trashed else trashed["due_ms"] - self.clock.now_ms())
        return max(0, left_ms) / 1000

    def evidence(self, txn: Txn, trashed: TrashRow, *, is_confirmed: bool = True) -> Evidence:
        is_predecessor = former_names.retained(txn, trashed["image"]["uuid"]) is not None
        return Evidence(standing_of(trashed), self.left_s(trashed), is_confirmed, is_predecessor=is_predecessor)


def standing_of(trashed: TrashRow) -> Standing:
    """Release 0.3.0 suspends and begins delays without writing the standing."""
    standing = trashed.get("standing")
    if standing is None or bool(reasons(Evidence(standing))) != is_last(trashed):
        return "last" if is_last(trashed) else "deleted"
    return standing


def is_last(trashed: TrashRow) -> bool:
    """Whether the copy is, or may be, the last one of its server."""
    return "delay_ms" in trashed


def note_found(txn: Txn, uuid: str, *, is_there: bool) -> None:
    """The data of a copy in the trash were looked for. A restore doesn't choose a copy without data."""
    if (trashed := txn.row("graves", UUID(uuid).bytes)) is not None:
        locations = [at | {"status": "active" if is_there else "pending"} for at in trashed["locations"]]
        txn.put_row("graves", UUID(uuid).bytes, trashed | {"locations": locations})


def lend(txn: Txn, trashed: TrashRow, until_us: int) -> None:
    txn.put_row("graves", UUID(trashed["image"]["uuid"]).bytes, trashed | {"lent_until_us": until_us})


def readable(txn: Txn, uuid: str, now_us: int) -> Image | None:
    """The kept copy with this UUID as an image: one that is lent, or a last one while its zone can't be reached."""
    trashed: TrashRow | None = txn.row("graves", UUID(uuid).bytes)
    if trashed is None:
        return None
    image = trashed["image"]
    if now_us >= trashed.get("lent_until_us", 0) and not (
        is_last(trashed) and recovery_points.origin(image) in lost_zones(txn)
    ):
        return None
    return image | {
        "locations": trashed["locations"],
        "visibility": "shared" if image["visibility"] == "shared" else "private",
    }


def revoked_removals(txn: Txn) -> int:
    return txn.row("meta", _REVOKED) or 0


def lost_zones(txn: Txn) -> list[str]:
    return txn.row("meta", _LOST_ZONES) or []


def set_lost_zones(txn: Txn, zones: list[str]) -> None:
    txn.put_row("meta", _LOST_ZONES, zones)


def kept_by(txn: Txn, project: str | None) -> Kept:
    return Kept(*txn.row("meta", _sums_key(project)) or ())


def _sums_key(project: str | None) -> bytes:
    return b"kept.sums." + listing.hashed(project or "")


def stored_bytes(txn: Txn, location: Location) -> int:
    row = manifests.get(txn, location["key"])
    return (location["size"] or 0) if row is None or row.added_bytes is None else row.added_bytes


def _add(txn: Txn, trashed: TrashRow) -> None:
    txn.put_row("graves", UUID(trashed["image"]["uuid"]).bytes, trashed)
    txn.put("graves_due", _due_key(trashed), b"")
    _count(txn, trashed, 1)


def _count(txn: Txn, trashed: TrashRow, sign: int) -> None:
    if (size := trashed.get("kept_bytes")) is None:
        return
    owner = trashed["image"]["owner"]
    share = Kept(1, size, size * is_last(trashed))
    sums = [had + sign * more for had, more in zip(kept_by(txn, owner), share, strict=True)]
    if sums[0] > 0:
        txn.put_row("meta", _sums_key(owner), sums)
    else:
        txn.delete("meta", _sums_key(owner))


def _due_key(trashed: TrashRow) -> bytes:
    return u64(trashed["due_ms"]) + UUID(trashed["image"]["uuid"]).bytes
