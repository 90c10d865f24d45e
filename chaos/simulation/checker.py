"""Checks a simulated registry after every event, at every response, and at the end of a schedule.

The log orders all writes, and every response contains its revision, so linearizability needs no search. The revision of
a write or linearizable read must not be below that of any such response before its request. A read's content must be
that of its revision (`chaos.simulation.model`). A repeated write must get its first result. An ID must be
above all IDs that were returned before its request.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from operator import itemgetter
from typing import Any

from chaos.simulation.model import Defect, Model
from raftreg.state import machine, queries
from raftreg.state.encoding.tables import View, read_head
from raftreg.state.schema import Image

# Clocks of a majority may be an hour off (`chaos.simulation.faults`), and monotonic clocks jump.
CLOCK_OFF_MAX_US = 2 * 3600 * 1_000_000
ROUNDING_S = 1e-6  # events at the same virtual time have no order
# The values of a write's result that must be the same when the request is repeated.
_REPEATED_VALUES = ("uuid", "number", "version", "revision", "first", "last")
# Refusals of a correct request: another client has deleted the image, or a new epoch lacks it.
_REFUSED = {"update": ("image_deleted", "image_not_found"), "delete": ("image_deleted", "image_not_found")}


class Violation(Exception):
    """The simulated product has violated a guarantee."""


@dataclass
class Operation:
    """One request of a client, with all its attempts.

    `asked` and `answered` are logical times: the positions of its request and its response among all such events.
    """

    client: str
    kind: str
    asked: int
    asked_s: float
    details: dict[str, Any]
    answered: int | None = None
    revision: int | None = None
    result: dict[str, Any] = field(default_factory=dict)
    level: str = "linearizable"


def _check(step: Callable[..., None], *arguments: Any) -> None:
    """Call a method of the model, and convert a Defect into a Violation."""
    try:
        step(*arguments)
    except Defect as defect:
        raise Violation(str(defect)) from None


Log = Sequence[tuple[int, bytes]]
"""A Raft log as pairs of an entry's index and its payload for the state machine."""


@dataclass
class Timeline:
    """The checker's record of the current epoch's log: hashes of entries and states by index, and the model of
    images.
    """

    model: Model = field(default_factory=Model)
    entries: dict[int, bytes] = field(default_factory=dict)
    digests: dict[int, bytes] = field(default_factory=dict)
    has_right_time: bool = False

    def copy(self) -> Timeline:
        return Timeline(self.model.copy(), dict(self.entries), dict(self.digests), self.has_right_time)

    def rewind(self, index: int) -> int:
        """Discard the entries after `index`, and return the last remaining revision."""
        for known in (self.entries, self.digests):
            for later in [known_index for known_index in known if known_index > index]:
                del known[later]
        return self.model.rewind(index)


def _digest(payload: bytes | None) -> bytes:
    return blake2b(payload or b"", digest_size=16).digest()


class Checker:
    """The checker of a simulated registry. It records entries, requests and responses, and raises Violation."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.timeline = Timeline()
        self._backup: Timeline | None = None
        self.acknowledged = 0
        self.repeated = 0
        self.reads = 0
        self._moment = 0
        self._leaders: dict[int, str] = {}
        self._lost: list[Operation] = []  # acknowledged in an older epoch, and missing in this one
        self._floor: list[tuple[int, int]] = [(0, 0)]  # (moment, highest revision returned up to then), both increasing
        self._written: list[tuple[float, int]] = []  # (time, revision) of acknowledged writes, both increasing

    # -- peers ----------------------------------------------------------------------------------------------------

    def applied(
        self, name: str, index: int, payload: bytes | None, results: Sequence[Any], view: View, now_us: int
    ) -> None:
        """Record that a peer applied an entry, and check that entry and state match the other peers' at this index."""
        entry = _digest(payload)
        known = self.timeline
        if payload is not None and index not in known.entries:
            _check(known.model.learn, index, payload, results)
            self._check_time(read_head(view).time_us - now_us, index)
        if known.entries.setdefault(index, entry) != entry:
            raise Violation(f"{name} applied another entry at index {index} than others did")
        head = read_head(view)
        digest = blake2b(repr((head.rows_digest, head.counters())).encode(), digest_size=16).digest()
        if known.digests.setdefault(index, digest) != digest:
            raise Violation(f"{name} has another state at index {index} than others had")

    def _check_time(self, off_us: int, index: int) -> None:
        """Check that the registry's time stays correct once it has been correct. `off_us` is its error.

        The time of a new registry may be wrong until the peers have compared their clocks.
        """
        if abs(off_us) <= CLOCK_OFF_MAX_US:
            self.timeline.has_right_time = True
        elif self.timeline.has_right_time:
            raise Violation(f"the registry's time is {off_us / 3.6e9:+.1f} hours off after entry {index}")

    def leads(self, name: str, term: int) -> None:
        """Record that a peer is the leader in `term`, and check that the term has no other leader."""
        if self._leaders.setdefault(term, name) != name:
            raise Violation(f"two leaders in term {term}: {self._leaders[term]} and {name}")

    def back_up(self) -> None:
        """Save the checker's record of the log when a backup is made, so that a restore can rewind to it.

        This replaces the record of the previous backup. The backup's peer must have applied nothing that the record
        lacks.
        """
        self._backup = self.timeline.copy()

    @property
    def has_backup(self) -> bool:
        return self._backup is not None

    def begin_epoch(self, log: Log, *, from_backup: bool) -> None:
        """Rewind the checker to the `log` with which a new epoch begins, after a recovery or a restore `from_backup`.

        Acknowledged writes that the new epoch lacks may be missing from now on, but their numbers must not be reused.
        """
        timeline = self._backup.copy() if from_backup and self._backup is not None else self.timeline
        known = timeline.entries
        differing = (index for index, payload in log if index in known and known[index] != _digest(payload))
        revision = timeline.rewind(next(differing, log[-1][0]) - 1)
        self.timeline = timeline
        self._leaders = {}
        self._floor = [(moment, min(floor, revision)) for moment, floor in self._floor]
        self._written = [write for write in self._written if write[1] <= revision]
        for operation in self.operations:
            if operation.answered is None or operation.kind == "read":
                continue
            if not timeline.model.has_applied(operation.details["request"]):
                self._lost.append(replace(operation))
                operation.answered = None

    # -- clients --------------------------------------------------------------------------------------------------

    def ask(self, client: str, kind: str, now_s: float, **details: Any) -> Operation:
        self._moment += 1
        operation = Operation(client, kind, self._moment, now_s, details)
        self.operations.append(operation)
        return operation

    def answer(self, operation: Operation, revision: int, now_s: float, result: dict[str, Any]) -> None:
        """Record and check the acknowledgement of a write. A repeated acknowledgement must match the first."""
        if operation.answered is not None:
            self._check_repeated(operation, result)
            return
        if result.get("uuid") != operation.details.get("uuid"):
            raise Violation(f"{operation.client} got image {result.get('uuid')} for {operation.details.get('uuid')}")
        self._close(operation, revision, result)
        before = self._floor_at(operation.asked)
        if revision < before or (operation.kind == "create" and revision == before):
            raise Violation(f"{operation.client}: {operation.kind} got revision {revision} after {before} was returned")
        self.acknowledged += 1
        self._raise_floor(revision)
        if not self._written or revision > self._written[-1][1]:
            self._written.append((now_s, revision))

    def _check_repeated(self, operation: Operation, result: dict[str, Any]) -> None:
        self.repeated += 1
        first, again = ([response.get(name) for name in _REPEATED_VALUES] for response in (operation.result, result))
        if first != again:
            raise Violation(f"{operation.client} repeated its {operation.kind} and got {again}, at first {first}")

    def refuse(self, operation: Operation, error: dict[str, Any]) -> None:
        """Check that a refused write was never acknowledged, and that its error is a missing or deleted image."""
        if operation.answered is not None:
            raise Violation(f"{operation.client} repeated its {operation.kind}, which was refused: {error['message']}")
        if error["code"] not in _REFUSED.get(operation.kind, ()):
            raise Violation(f"a correct {operation.kind} of {operation.client} was refused: {error['message']}")

    def answer_read(
        self, operation: Operation, revision: int, at_s: float, level: str, age_s: float | None, result: dict[str, Any]
    ) -> None:
        """Record a read's response, and check its content, consistency `level` and staleness.

        The read was served at `at_s` from the state of `revision`, and reported as at most `age_s` old.
        """
        self._close(operation, revision, result)
        if "uuid" in operation.details:
            _check(self.timeline.model.check_read, operation.details["uuid"], revision, result["image"])
        operation.level = level
        self.reads += 1
        if level == "linearizable":
            before = self._floor_at(operation.asked)
            if revision < before:
                raise Violation(f"{operation.client} read revision {revision} after {before} had been returned")
            self._raise_floor(revision)
        if age_s is not None:
            self._check_age(operation, at_s, age_s, "reported as")
        if "max_staleness_s" in operation.details:
            # The bound refers to the time of the request, since the response may have waited for a quorum.
            self._check_age(operation, operation.asked_s, operation.details["max_staleness_s"], "requested as at most")

    def _check_age(self, operation: Operation, at_s: float, age_s: float, claim: str) -> None:
        revision = operation.revision or 0
        needed = max(
            (written for written_at, written in self._written if written_at < at_s - age_s - ROUNDING_S), default=0
        )
        if revision < needed:
            raise Violation(
                f"{operation.client} read revision {revision}, {claim} {age_s:.2f} s old at {at_s:.2f}, "
                f"but {needed} had been acknowledged before"
            )

    def _close(self, operation: Operation, revision: int, result: dict[str, Any]) -> None:
        self._moment += 1
        operation.answered = self._moment
        operation.revision = revision
        operation.result = result

    def _raise_floor(self, revision: int) -> None:
        if revision > self._floor[-1][1]:
            self._floor.append((self._moment, revision))

    def _floor_at(self, moment: int) -> int:
        """Return the highest revision that a write or linearizable read returned before the logical time `moment`."""
        low = 0
        high = len(self._floor)
        while low < high - 1:
            middle = (low + high) // 2
            if self._floor[middle][0] < moment:
                low = middle
            else:
                high = middle
        return self._floor[low][1]

    # -- the end --------------------------------------------------------------------------------------------------

    def check_same_state(self, views: dict[str, View]) -> None:
        """Check that all peers hold the same valid state at the end, and that the registry's time became correct."""
        if self.timeline.entries and not self.timeline.has_right_time:
            raise Violation("the registry's time was never right: it was always far from the simulation's true time")
        digests = {name: machine.recompute_digest(view) for name, view in views.items()}
        if len(set(digests.values())) != 1:
            raise Violation(f"the peers' states differ at the end: {digests}")
        for name, view in views.items():
            if machine.digest(view) != digests[name]:
                raise Violation(f"the rows of {name} contradict its digest")
        try:
            machine.validate_state(next(iter(views.values())))
        except AssertionError as error:
            raise Violation(f"the final state is inconsistent: {error}") from error

    def check_nothing_lost(self, view: View) -> dict[int, str]:
        """Check that every acknowledged write is in the final state, and that image numbers are unique and increase.

        Returns the owner of each issued number: an image's UUID, or the description of an allocated range.
        """
        owners: dict[int, str] = {}
        for operation in self._lost:
            if operation.kind == "allocate":
                self._claim_range(owners, operation)
            elif operation.kind == "create":
                owners[operation.result["number"]] = operation.details["uuid"]
        created: list[tuple[int, int]] = []
        for operation in self.operations:
            if operation.answered is None or operation.kind == "read":
                continue
            if operation.kind == "allocate":
                self._claim_range(owners, operation)
            else:
                self._check_write(operation, view, owners, created)
        created.sort()
        numbers = [number for _, number in created]
        if numbers != sorted(numbers):
            raise Violation("numbers that the registry issued do not rise in the order of commits")
        self._check_id_order()
        return owners

    def _check_id_order(self) -> None:
        """Check that no allocation or create had returned before one with lower IDs began, also across epochs."""
        issued = [
            (operation.result["first" if operation.kind == "allocate" else "number"], operation.answered, operation)
            for operation in (*self._lost, *self.operations)
            if operation.answered is not None and operation.kind in ("allocate", "create")
        ]
        latest_asked = 0  # of the operations with lower IDs
        for number, answered, operation in sorted(issued, key=itemgetter(0)):
            if answered < latest_asked:
                raise Violation(f"ID {number} was returned to {operation.client} before a request that got a lower ID")
            latest_asked = max(latest_asked, operation.asked)

    @staticmethod
    def _claim_range(owners: dict[int, str], operation: Operation) -> None:
        for number in range(operation.result["first"], operation.result["last"] + 1):
            owner = owners.setdefault(number, f"the range of {operation.client} at {operation.asked}")
            if owner != f"the range of {operation.client} at {operation.asked}":
                raise Violation(f"number {number} was issued twice: to {owner} and to {operation.client}")

    def _check_write(
        self, operation: Operation, view: View, owners: dict[int, str], created: list[tuple[int, int]]
    ) -> None:
        uuid = operation.details["uuid"]
        result = operation.result
        image = queries.get_image(view, {"uuid": uuid})
        if image is None:
            raise Violation(f"lost: the {operation.kind} of image {uuid} was acknowledged to {operation.client}")
        if image["number"] != result["number"]:
            raise Violation(f"image {uuid} was acknowledged as number {result['number']}, but is {image['number']}")
        if image["version"] < result["version"]:
            raise Violation(
                f"image {uuid} was acknowledged in version {result['version']}, but has version {image['version']}"
            )
        if "deleted" not in image:
            if operation.kind == "delete":
                raise Violation(f"image {uuid} still exists, although its deletion was acknowledged")
            if operation.kind in ("create", "update") and image["version"] == result["version"]:
                self._check_value(operation, image)
        if owners.setdefault(image["number"], uuid) != uuid:
            raise Violation(f"number {image['number']} belongs to {owners[image['number']]} and to {uuid}")
        if operation.kind == "create":
            created.append((operation.revision or 0, image["number"]))

    @staticmethod
    def _check_value(operation: Operation, image: Image) -> None:
        if image["name"] != operation.details["name"]:
            raise Violation(
                f"image {image['uuid']} is called {image['name']!r} in version {image['version']}, "
                f"which was acknowledged as {operation.details['name']!r}"
            )
