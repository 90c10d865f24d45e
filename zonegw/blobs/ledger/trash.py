"""The trash: deleted images whose data this zone keeps for a retention period, so that they can be undeleted."""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import NamedTuple
from uuid import UUID

from raftreg.model import recovery_points
from zonegw.blobs.ledger import manifests
from zonegw.blobs.retention import Evidence, reasons
from zonegw.config.deletion import DeletionRules
from zonegw.database import listing, replicas, schema
from zonegw.database.catalogue_reads import key_of
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.running_clock import RunningClock
from zonegw.database.store import Txn, u64
from zonegw.database.table import UuidKey
from zonegw.records import Image, Location, Standing, TrashRow

HOUR_MS = 3_600_000
_NEVER_MS = 1 << 53  # the `due_ms` of a last copy, which doesn't expire


class RetainedUsage(NamedTuple):
    """The totals of a project's retained copies. `last_bytes` is the part of `stored_bytes` that last copies take."""

    images: int = 0
    stored_bytes: int = 0
    last_bytes: int = 0


class Trash:
    """The ledger's record of the deleted images whose data this zone still retains.

    The table `graves` has a `TrashRow` by UUID, and `graves_due` indexes it by `due_ms`. The retention period counts
    only while the gateway runs (`RunningClock`), and only while the row's status (`standing`) permits a deletion. A
    replicated backup starts as `undecided` (`zonegw.blobs.last_copies`).
    """

    def __init__(self, clock: RunningClock, rules: DeletionRules, zone: str) -> None:
        self.clock = clock
        self._zone = zone
        self._delay_ms = int(rules.delay_h * HOUR_MS)
        self._strangers_delay_ms = max(self._delay_ms, int(rules.strangers_delay_h * HOUR_MS))
        self._backups_delay_ms = int(rules.backups_delay_h * HOUR_MS)
        self._on_last_copy: Callable[[], None] = lambda: None
        self._on_evictable: Callable[[str | None], None] = lambda _project: None

    def on_last_copy(self, listener: Callable[[], None]) -> None:
        self._on_last_copy = listener

    def on_evictable(self, listener: Callable[[str | None], None]) -> None:
        """Register `listener` to be called with the project of each backup without a copy that enters the trash."""
        self._on_evictable = listener

    def uncopied_ms(self, image: Image, own: list[Location]) -> int:
        """Return the retention period of the image's `own` data if it is a backup without a copy; otherwise 0."""
        has_data = any(location["status"] == "active" and "prefetched" not in location for location in own)
        return self._backups_delay_ms if has_data and replicas.is_uncopied_backup(image, self._zone) else 0

    def put(self, txn: Txn, image: Image, own: list[Location], now_us: int, *, by_stranger: bool = False) -> bool:
        """Put a deleted image and its `own` locations into the trash; return False if there is no reason to retain it.

        A repeated delete may add locations. It doesn't extend the retention period, except that a possible last copy
        starts over as `undecided`. `by_stranger` means that the delete is not known to come from an operator, this zone
        or the home zone; then the period is at least `DeletionRules.strangers_delay_h`. A backup without a copy stays
        for at least `backups_delay_h`, unless it is evicted (`zonegw.blobs.uncopied_backups`).
        """
        is_replica = self._zone in replicas.of(image)
        keep_ms = replicas.retention_s(image, self._zone) * 1000
        guaranteed_ms = max(self._strangers_delay_ms if by_stranger else self._delay_ms, keep_ms)
        delay_ms = max(guaranteed_ms, self.uncopied_ms(image, own))
        may_be_last = replicas.may_be_last(image, self._zone)
        evidence = Evidence("undecided" if may_be_last else "deleted", delay_ms / 1000)
        if (trashed := self.get(txn, image["uuid"])) is not None:
            self.remove(txn, trashed)
        elif reasons(evidence):
            trashed = {"image": image, "locations": [], "since_us": now_us, "due_ms": self.clock.now_ms() + delay_ms}
            if delay_ms > guaranteed_ms:
                trashed["evictable_ms"] = self.clock.now_ms() + guaranteed_ms
                txn.after_commit(partial(self._on_evictable, image["owner"]))
            self.clock.save(txn)
        else:
            return False
        known = {location["key"] for location in trashed["locations"]}
        trashed["locations"] += [location for location in own if location["key"] not in known]
        # An image that was deleted before the registry numbered it may have its number by now.
        trashed["image"]["number"] = image["number"] or trashed["image"]["number"]
        if may_be_last:
            trashed["due_ms"] = _NEVER_MS
            trashed["delay_ms"] = max(delay_ms, trashed.get("delay_ms", 0))
            trashed["standing"] = "undecided"
            txn.after_commit(self._on_last_copy)
        if is_replica:
            trashed["kept_bytes"] = sum(stored_bytes(txn, location) for location in trashed["locations"])
        _add(txn, trashed)
        return True

    def set_standing(self, txn: Txn, trashed: TrashRow, standing: Standing, examined: Image) -> TrashRow:
        """Store a trashed image's new retention status, suspend or resume its retention period, and return the new row.

        `examined` supplies the image's current number and locations.
        """
        left_ms = round(self.left_s(trashed) * 1000)
        new = trashed | {"standing": standing, "locations": examined["locations"]}
        new["image"] = trashed["image"] | {"number": examined["number"]}
        # A last copy has its whole period ahead, also if an earlier release has stored it without the default period.
        if {standing, standing_of(trashed)} & {"last", "unrecorded"}:
            left_ms = max(left_ms, replicas.retention_s(examined, self._zone) * 1000)
        if reasons(Evidence(standing)):
            new["due_ms"] = _NEVER_MS
            new["delay_ms"] = left_ms
        elif new.pop("delay_ms", None) is not None:
            new["due_ms"] = self.clock.now_ms() + left_ms
            self.clock.save(txn)
        if new != trashed:
            self.remove(txn, trashed)
            _add(txn, new)
            if is_last(new):
                txn.after_commit(self._on_last_copy)
        return new

    def revoke_removal(self, txn: Txn) -> None:
        """Record that a purged copy must be retained after all, so that `zonegw.blobs.last_copies` returns it to the
        trash.
        """
        txn.set_row(schema.REVOKED_REMOVALS, revoked_removals(txn) + 1)
        self.request_review(txn)

    def request_review(self, txn: Txn) -> None:
        """Request that, after the commit, the registry is asked again which images in the trash are last copies."""
        txn.after_commit(self._on_last_copy)

    def last_copies(self, txn: Txn, after: str = "") -> Iterator[TrashRow]:
        """Yield the rows of the actual and possible last copies in UUID order, starting after the UUID `after`."""
        for key, _ in txn.scan_after(schema.GRAVES_DUE, u64(_NEVER_MS) + bytes.fromhex(after.replace("-", ""))):
            trashed = None
            with skip_bad_record("a last copy"):
                trashed = txn.row(schema.GRAVES, UuidKey(key[8:]))
            if trashed is not None:
                yield trashed

    def get(self, txn: Txn, uuid: str) -> TrashRow | None:
        return txn.row(schema.GRAVES, key_of(uuid))

    def all(self, txn: Txn, after: TrashRow | None = None) -> Iterator[TrashRow]:
        """Yield all rows of the trash, or those that follow `after`, in the order in which their retention ends."""
        for key, _ in txn.scan_after(schema.GRAVES_DUE, b"" if after is None else _due_key(after)):
            yield self.get_by_due_key(txn, key)

    def remove(self, txn: Txn, trashed: TrashRow) -> None:
        """Delete the image's row from the trash. The caller decides what happens to the data."""
        txn.delete(schema.GRAVES, key_of(trashed["image"]["uuid"]))
        txn.delete(schema.GRAVES_DUE, _due_key(trashed))
        _count(txn, trashed, -1)

    def expired(self, txn: Txn, rows_max: int) -> list[bytes]:
        """Return the keys in the index `graves_due` of up to `rows_max` images whose retention period has ended."""
        due = txn.scan(schema.GRAVES_DUE, b"", u64(self.clock.now_ms() + 1))
        return [key for key, _ in islice(due, rows_max)]

    def get_by_due_key(self, txn: Txn, due: bytes) -> TrashRow:
        """Return the trash row for a key of the expiry index `graves_due`. Raises LookupError if it is missing."""
        return txn.required_row(schema.GRAVES, UuidKey(due[8:]))

    def left_s(self, trashed: TrashRow) -> float:
        """Return the seconds that remain of the image's retention period, if the gateway keeps running.

        For a last copy the period is suspended, so the value doesn't decrease.
        """
        left_ms = trashed.get("delay_ms", trashed["due_ms"] - self.clock.now_ms())
        return max(0, left_ms) / 1000

    def is_evictable(self, trashed: TrashRow) -> bool:
        """Return whether the image is a backup without a copy, and no other retention period holds for it any more."""
        return "evictable_ms" in trashed and trashed["evictable_ms"] <= self.clock.now_ms()

    def evidence(self, trashed: TrashRow, *, is_confirmed: bool = True) -> Evidence:
        return Evidence(standing_of(trashed), self.left_s(trashed), is_confirmed)


def standing_of(trashed: TrashRow) -> Standing:
    """Return the retention status of an image in the trash. Without that optional field, the period decides."""
    return trashed.get("standing", "last" if is_last(trashed) else "deleted")


def is_last(trashed: TrashRow) -> bool:
    """Return whether the trashed image is, or may be, a last copy, so that its retention period is suspended."""
    return "delay_ms" in trashed


def note_found(txn: Txn, uuid: str, *, is_there: bool) -> None:
    """Record whether a trashed image's data were found in the store, so that a restore skips a copy without data."""
    if (trashed := txn.row(schema.GRAVES, key_of(uuid))) is not None:
        locations = [location | {"status": "active" if is_there else "pending"} for location in trashed["locations"]]
        txn.put_row(schema.GRAVES, key_of(uuid), trashed | {"locations": locations})


def grant_temporary_access(txn: Txn, trashed: TrashRow, until_us: int, until_ms: int = _NEVER_MS) -> None:
    """Let clients read a retained copy of a deleted image for a limited time.

    Access ends at the date `until_us`, in Unix microseconds. It also ends when the running clock reaches `until_ms`, so
    that a wrong clock can't prolong it.
    """
    lent = trashed | {"lent_until_us": until_us, "lent_until_ms": until_ms}
    txn.put_row(schema.GRAVES, key_of(trashed["image"]["uuid"]), lent)


def readable(txn: Txn, uuid: str, now_us: int) -> Image | None:
    """Return the retained copy `uuid` as an image, if clients may read it now; otherwise None.

    They may while temporary access is granted, or if it is or may be a last copy, and its original home zone is
    unreachable.
    """
    trashed = txn.row(schema.GRAVES, key_of(uuid))
    if trashed is None:
        return None
    image = trashed["image"]
    # A date alone would prolong access that was granted while the clock was ahead.
    has_run_out = (txn.row(schema.RUNNING_MS) or 0) >= trashed.get("lent_until_ms", _NEVER_MS)
    has_temporary_access = now_us < trashed.get("lent_until_us", 0) and not has_run_out
    is_readable = has_temporary_access or (is_last(trashed) and recovery_points.origin(image) in lost_zones(txn))
    if not is_readable:
        return None
    return image | {
        "locations": trashed["locations"],
        "visibility": "shared" if image["visibility"] == "shared" else "private",
    }


def revoked_removals(txn: Txn) -> int:
    return txn.row(schema.REVOKED_REMOVALS) or 0


def lost_zones(txn: Txn) -> list[str]:
    return txn.row(schema.LOST_ZONES) or []


def set_lost_zones(txn: Txn, zones: list[str]) -> None:
    txn.set_row(schema.LOST_ZONES, zones)


def retained_usage(txn: Txn, project: str | None) -> RetainedUsage:
    return RetainedUsage(*txn.row(schema.RETAINED_USAGE, _sums_key(project)) or ())


def expiring_bytes(txn: Txn) -> int:
    """Return the bytes that the retained copies of all projects take, without the last copies."""
    usages = (RetainedUsage(*txn.decode(schema.RETAINED_USAGE, *row)) for row in txn.scan(schema.RETAINED_USAGE))
    return sum(usage.stored_bytes - usage.last_bytes for usage in usages)


def _sums_key(project: str | None) -> bytes:
    return listing.hashed(project or "")


def stored_bytes(txn: Txn, location: Location) -> int:
    row = manifests.get(txn, location["key"])
    return (location["size"] or 0) if row is None or row.added_bytes is None else row.added_bytes


def _add(txn: Txn, trashed: TrashRow) -> None:
    txn.put_row(schema.GRAVES, key_of(trashed["image"]["uuid"]), trashed)
    txn.put(schema.GRAVES_DUE, _due_key(trashed), b"")
    _count(txn, trashed, 1)


def _count(txn: Txn, trashed: TrashRow, sign: int) -> None:
    if (size := trashed.get("kept_bytes")) is None:
        return
    owner = trashed["image"]["owner"]
    share = RetainedUsage(1, size, size if is_last(trashed) else 0)
    images, size_bytes, last_bytes = [
        had + sign * more for had, more in zip(retained_usage(txn, owner), share, strict=True)
    ]
    if images > 0:
        txn.put_row(schema.RETAINED_USAGE, _sums_key(owner), (images, size_bytes, last_bytes))
    else:
        txn.delete(schema.RETAINED_USAGE, _sums_key(owner))


def _due_key(trashed: TrashRow) -> bytes:
    return u64(trashed["due_ms"]) + UUID(trashed["image"]["uuid"]).bytes
