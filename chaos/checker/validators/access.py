"""Checks each response about an image against the model of access (P8), and that no gateway goes back (P7).

An image is modelled if its create has `access`. One client writes it, at its home gateway, and stops after a write of
unknown outcome. So its states form one sequence, and each response must fit a state in a *window* of that sequence.
The window ends with the last write that began before the response. It begins with the latest state that the gateway is
known to have had before the request:

- it acknowledged the write;
- an earlier response fits no earlier state;
- it had returned a revision at which the registry had that state;
- the request is `final`, and so follows the drain of all queues.

For example, a member may get 200 from a lagging gateway long after the unshare, but not after its first 404 there.
Beside the writes of `access_model`, one kind of operation is used:

    access  uuid, project, role, route, right, member, filter, final -> shown, refusal, others

`others` has what a list shows of further images, by UUID.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any

from chaos.checker import access_model
from chaos.checker.access_model import Access, Caller, Shown, expected, is_refetchable, may_see
from chaos.checker.changes import ImageChange
from chaos.checker.history import Operation
from chaos.checker.parked import ParkedWrite
from chaos.checker.results import Check
from chaos.checker.validators.offline import FAULT
from chaos.checker.validators.sessions import revision_of

ACCESS = "access"


@dataclass
class _Image:
    """A modelled image. `states[n]` results from the first n of its `writes`, which are those that may have applied.

    `registered` has the revision of each of its changes at the registry, with the earliest state that this can be.
    """

    writes: list[Operation] = field(default_factory=list)
    states: list[Access] = field(default_factory=lambda: [Access()])
    registered: list[tuple[int, int]] = field(default_factory=list)

    @property
    def home(self) -> str:
        return str(self.writes[0].asked["gateway"])

    def register(self, change: ImageChange) -> None:
        state = Access(**change["access"]) if "access" in change else Access(status="deleted")
        previous = self.registered[-1][1] if self.registered else 0
        if state in self.states[previous:]:
            self.registered.append((change["revision"], self.states.index(state, previous)))

    def at_revision(self, revision: int) -> int:
        position = bisect_right(self.registered, revision, key=lambda pair: pair[0])
        return self.registered[position - 1][1] if position else 0

    def durable(self, index: int) -> int:
        """Return the earliest state to which a crash may return a gateway that has the state `index`, if it is not the
        image's home.
        """
        while index and is_refetchable(self.states[index - 1], self.states[index]):
            index -= 1
        return index


@dataclass(frozen=True)
class _Observation:
    """What one response has shown of one image. A list yields an observation for each of its images."""

    operation: Operation
    uuid: str
    request: Mapping[str, Any]
    shown: Shown

    @property
    def caller(self) -> Caller:
        return Caller(self.request["project"], self.request["role"])

    @property
    def discloses(self) -> bool:
        if self.shown is None:
            return False
        return self.request["right"] not in ("list", "shared-with") or bool(self.shown.get("is_listed"))

    def fits(self, state: Access) -> bool:
        return access_model.fits(self.shown, expected(state, self.caller, self.request))

    def __str__(self) -> str:
        response = "a refusal" if self.shown is None else self.shown or "a success"
        route = self.request["route"]
        return f"image {self.uuid}: {self.caller} got {response} for {route} at {self.request['gateway']}"


@dataclass(frozen=True, order=True)
class _Floor:
    """The first state of a window, by its index, and the number of the operation that proves it."""

    index: int = 0
    proof: int = 0

    def raised_to(self, other: _Floor) -> _Floor:
        return other if other.index > self.index else self


class _Revisions:
    """An index of the highest revision that one gateway had returned at any given time."""

    def __init__(self, operations: Sequence[Operation], gateway: str) -> None:
        responses = sorted(
            (operation.completed, revision[1], operation.number)
            for operation in operations
            if operation.acknowledged
            and operation.asked.get("gateway") == gateway
            and (revision := revision_of(operation.answered.get("revision")))
        )
        self._times = [time for time, _, _ in responses]
        self._highest = [*accumulate((response[1:] for response in responses), max, initial=(0, 0))]

    def before(self, moment: float) -> tuple[int, int]:
        """Return the highest revision before `moment`, and the number of the operation that got it."""
        return self._highest[bisect_left(self._times, moment)]


def check_access(
    operations: Sequence[Operation], parked: Sequence[ParkedWrite] | None = (), changes: Sequence[ImageChange] = ()
) -> list[Check]:
    """Check all responses to `access` requests. `changes` is the complete changefeed, or empty if it is not known.

    A gateway's rollback parks acknowledged writes, and their images then have no single sequence of states. These are
    left out. If the `parked` writes are unknown (None), so are all images from before the rollback.
    """
    images = _images(operations, changes)
    rolled_back_until = max((end for _, end in _periods(operations, "rolled-back-zone")), default=-math.inf)
    left_out = {uuid for uuid, image in images.items() if image.writes[0].invoked < rolled_back_until}
    if parked is not None:
        left_out &= {write["uuid"] for write in parked}
    checker = _Checker(operations)
    by_place: dict[tuple[str, str], list[_Observation]] = defaultdict(list)
    for observation in _observations(operations):
        if observation.uuid not in images:
            checker.check_unmodelled(observation)
        elif observation.uuid not in left_out:
            by_place[observation.uuid, observation.request["gateway"]].append(observation)
    for (uuid, gateway), observations in by_place.items():
        checker.check_image(images[uuid], gateway, observations)
    return [checker.granted, checker.monotonic, checker.hidden]


def _images(operations: Sequence[Operation], changes: Sequence[ImageChange]) -> dict[str, _Image]:
    images: dict[str, _Image] = {}
    for write in operations:
        if write.kind not in access_model.WRITES or not write.possible:
            continue
        if "access" in write.asked:
            images[write.asked["uuid"]] = _Image()
        if image := images.get(write.asked.get("uuid", "")):
            image.writes.append(write)
            image.states.append(access_model.after(image.states[-1], write.kind, write.asked))
    for change in changes:
        if image := images.get(change["uuid"]):
            image.register(change)
    return images


def _observations(operations: Sequence[Operation]) -> Iterator[_Observation]:
    for operation in operations:
        if operation.kind == ACCESS and operation.acknowledged:
            yield _Observation(operation, operation.asked["uuid"], operation.asked, operation.answered["shown"])
            for uuid, shown in operation.answered.get("others", {}).items():
                yield _Observation(operation, uuid, operation.asked | {"right": "list"}, shown)


def _periods(operations: Sequence[Operation], name: str) -> list[tuple[float, float]]:
    """Return when each fault with this name began, and when the next fault began, by which time it was over."""
    faults = [operation for operation in operations if operation.kind == FAULT]
    ends = [*(fault.invoked for fault in faults[1:]), math.inf]
    return [(fault.invoked, end) for fault, end in zip(faults, ends, strict=False) if fault.asked.get("name") == name]


def _is_former_marker(image: _Image, observation: _Observation, last: int) -> bool:
    """Return whether a list's marker may be a deleted image that the caller could see, which a gateway may accept."""
    if observation.request["right"] != "marker" or image.states[last].status != "deleted":
        return False
    return any(may_see(state, observation.caller) for state in image.states)


class _Checker:
    """The three checks of access, and what they need to know of the whole history."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self.granted = Check("clients get exactly the access that they were granted", "P8")
        self.monotonic = Check("a gateway never returns to earlier access rights", "P7", is_partial=True)
        self.hidden = Check("a hidden image looks like one that does not exist", "P8", is_partial=True)
        gateways = {operation.asked["gateway"] for operation in operations if operation.kind == ACCESS}
        self._revisions = {gateway: _Revisions(operations, gateway) for gateway in gateways}
        self._restores = _periods(operations, "restore")
        self._first_refusals: dict[tuple[str, str, str], Operation] = {}

    def check_unmodelled(self, observation: _Observation) -> None:
        """Check a listed image of another workload by the attributes in the list. Such images have no members."""
        shown = observation.shown or {}
        visibility = shown.get("visibility", "public" if shown.get("is_public") else "private")
        is_visible = may_see(Access(shown.get("owner", ""), visibility, status="active"), observation.caller)
        self.granted.verify(is_visible, f"{observation}, but may not see it", observation.operation.number)

    def check_image(self, image: _Image, gateway: str, observations: Sequence[_Observation]) -> None:
        """Check one gateway's responses about one image, which are in the order of their requests."""
        seen = _Floor()
        running: list[tuple[float, _Floor]] = []
        for observation in observations:
            read = observation.operation
            while running and running[0][0] < read.invoked:
                seen = seen.raised_to(heapq.heappop(running)[1])
            floor = self._floor(image, gateway, read, seen)
            last = sum(write.invoked < read.completed for write in image.writes)
            if _is_former_marker(image, observation, last):
                continue
            if any(began < read.completed and image.writes[0].invoked < end for began, end in self._restores):
                self._check_restored(image, observation, floor, last)
                continue
            fitting = next((n for n in range(floor.index, last + 1) if observation.fits(image.states[n])), None)
            if fitting is None:
                self._reject(image, observation, floor, last)
                continue
            self.granted.accept(read.number)
            self.monotonic.accept(read.number)
            self._check_hidden(image.states[floor.index : last + 1], observation)
            # The zone that has the data may refuse a download because of a state that this gateway has yet to get.
            if observation.shown is not None or not observation.request["right"].startswith("download"):
                heapq.heappush(running, (read.completed, _Floor(fitting, read.number)))

    def _floor(self, image: _Image, gateway: str, read: Operation, seen: _Floor) -> _Floor:
        """Return the beginning of a read's window. `seen` is what the gateway's earlier responses prove."""
        revision, proof = self._revisions[gateway].before(read.invoked)
        floor = seen.raised_to(_Floor(image.at_revision(revision), proof))
        if gateway != image.home:
            floor = _Floor(image.durable(floor.index), floor.proof)
        if gateway == image.home or read.asked.get("final"):
            for index, write in enumerate(image.writes, 1):
                if write.precedes(read) and index >= floor.index:
                    floor = _Floor(index, write.number)
        return floor

    def _reject(self, image: _Image, observation: _Observation, floor: _Floor, last: int) -> None:
        """Record a response that fits no state of its window. If it is only too old and shows nothing, P8 holds."""
        window = " or ".join(f"({state})" for state in image.states[floor.index : last + 1])
        is_outdated = any(map(observation.fits, image.states[: floor.index]))
        cause = image.writes[floor.index - 1].number if floor.index else 0
        operations = [number for number in dict.fromkeys((cause, floor.proof, observation.operation.number)) if number]
        if is_outdated:
            self.monotonic.reject(f"{observation}, which fits only earlier states than {window}", *operations)
        if observation.discloses or not is_outdated:
            self.granted.reject(f"{observation}, although the image was {window}", *operations)

    def _check_restored(self, image: _Image, observation: _Observation, floor: _Floor, last: int) -> None:
        """Check that withdrawn access stays withdrawn after a restore of the registry.

        Zones then show mixtures of states, which lack lost grants, and may show a deleted image to its owner.
        """
        caller = observation.caller
        if not observation.discloses or caller.is_admin or caller.project in {state.owner for state in image.states}:
            return
        if any(may_see(state, caller) for state in image.states[floor.index : last + 1]):
            self.granted.accept(observation.operation.number)
        else:
            self._reject(image, observation, floor, last)

    def _check_hidden(self, window: Sequence[Access], observation: _Observation) -> None:
        """Check that a route refuses all images that a caller can't see with the same status and message."""
        if observation.shown is not None or any(may_see(state, observation.caller) for state in window):
            return
        read = observation.operation
        key = read.asked["gateway"], read.asked["route"], read.asked["role"]
        first = self._first_refusals.setdefault(key, read)
        if first is not read:
            self.hidden.verify(
                read.answered["refusal"] == first.answered["refusal"],
                f"{observation}: {read.answered['refusal']!r}, but {first.answered['refusal']!r} for another image "
                "that is hidden or does not exist",
                first.number,
                read.number,
            )
