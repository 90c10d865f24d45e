"""Checks linearizability: for each image, one order of its operations must explain every response.

The search is that of Wing and Gong in Lowe's just-in-time form. It visits the beginnings and ends of the operations in
order of time and keeps the set of all *configurations* that are possible so far: a state of the model, and the open
operations that have taken effect in it. At the end of an operation, it must have taken effect: every configuration is
extended by each order of open operations that leads there. Equal configurations are merged. If none is left, no order
explains the responses.

The set stays small because:
- a read takes effect as soon as possible, since it changes nothing;
- a configuration in which an operation can no longer get its response (`excluded`) is dropped at once;
- an operation of unknown outcome is forgotten when no configuration can take it any more;
- among equal operations of unknown outcome (same kind, request and known response), the oldest takes effect first.

The number of configurations is limited. Beyond the limit the result is `unknown`, which is not a pass.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from chaos import config
from chaos.checker.history import OK, Operation
from chaos.checker.models import Model, State

LINEARIZABLE = "linearizable"
VIOLATION = "violation"
UNKNOWN = "unknown"
# Values that only describe how a request went.
_WITHOUT_EFFECT = ("peer", "gave_up", "message")


@dataclass(frozen=True)
class Finding:
    """The result of the linearizability check for one key, such as an image.

    For a violation, `operations` ends with the operation whose response can't be explained. If `is_pair`, one other
    operation contradicts it. Otherwise the others are the concurrent and recent operations, and `states` are the states
    that were possible before the last one.
    """

    key: Hashable
    result: str
    checked: int
    operations: Sequence[Operation] = ()
    states: Sequence[State] = ()
    is_pair: bool = False

    def sentence(self) -> str:
        """Describe the finding in one sentence for the report."""
        if self.result == LINEARIZABLE:
            return f"{self.key}: an order explains all {self.checked} operations"
        if self.result == UNKNOWN:
            return (
                f"{self.key}: linearizability was not decided after {config.CONFIGURATIONS_MAX} configurations; "
                "use fewer clients"
            )
        last = self.operations[-1]
        if self.is_pair:
            other = self.operations[0]
            order = "the earlier" if other.precedes(last) else "the concurrent"
            return f"{self.key}: {_describe(last)}, which contradicts {order} {_describe(other)}"
        possible = " or ".join(str(state) for state in self.states[: config.STATES_SHOWN_MAX])
        return f"{self.key}: {_describe(last)}, but only {possible} was possible before it"


def _describe(operation: Operation) -> str:
    shown = {name: value for name, value in operation.answered.items() if name != "committed"}
    return f"{operation.kind} (operation {operation.number} of {operation.process}) that returned {shown}"


@dataclass
class Linearizability:
    """The result of a history's linearizability check, with one finding for each object."""

    findings: list[Finding] = field(default_factory=list)

    @property
    def checked(self) -> int:
        """The number of checked operations."""
        return sum(finding.checked for finding in self.findings)

    def having(self, result: str) -> list[Finding]:
        return [finding for finding in self.findings if finding.result == result]


def check(operations: Iterable[Operation], model: Model, key: Callable[[Operation], Hashable]) -> Linearizability:
    """Check linearizability separately for the operations of each key. `key` returns None for operations to skip."""
    by_key: dict[Hashable, list[Operation]] = defaultdict(list)
    for operation in operations:
        object_key = key(operation)
        if object_key is not None and operation.possible:
            by_key[object_key].append(operation)
    return Linearizability([check_one(object_key, related, model) for object_key, related in by_key.items()])


def check_one(key: Hashable, operations: Sequence[Operation], model: Model) -> Finding:
    """Check that the operations on one object are linearizable. The caller must leave out failed operations."""
    relevant = [operation for operation in operations if operation.acknowledged or not model.reads(operation)]
    search = _Search(model)
    originals = {operation.number: operation for operation in relevant}
    for _, ends, _, operation in sorted(_events(model.learn(relevant))):
        is_explained = search.end(operation) if ends else search.begin(operation)
        if not is_explained:
            if search.exhausted:
                return Finding(key, UNKNOWN, len(relevant))
            window = [originals[shown.number] for shown in (*search.window(operation), operation)]
            pair = _find_pair(window, relevant, model)
            return Finding(key, VIOLATION, len(relevant), pair or window, search.states(), is_pair=bool(pair))
    return Finding(key, LINEARIZABLE, len(relevant))


def _find_pair(suspects: Sequence[Operation], operations: Sequence[Operation], model: Model) -> list[Operation]:
    """Return an operation and one of the `suspects` whose responses contradict each other, whatever else has happened.

    The result is empty if no two operations do. Later suspects are tried first, and writes before reads.
    """
    acknowledged = [operation for operation in operations if operation.acknowledged]
    acknowledged.sort(key=lambda operation: (model.reads(operation), operation.completed))
    for suspect in reversed(suspects):
        if not suspect.acknowledged:
            continue
        for other in acknowledged:
            if other is suspect or not _rules_out(other, suspect, model):
                continue
            if other.precedes(suspect) or (not suspect.precedes(other) and _rules_out(suspect, other, model)):
                return [other, suspect]
    return []


def _rules_out(first: Operation, second: Operation, model: Model) -> bool:
    """Return whether the response of `second` is impossible at any time after `first` has taken effect."""
    state = model.state_after(first)
    return state is not None and model.excluded(state, second)


def _events(operations: Iterable[Operation]) -> Iterable[tuple[float, bool, int, Operation]]:
    """Yield (time, is end, number, operation) for the start of each operation and the end of each successful one.

    At equal times, starts sort first, because such operations are concurrent.
    """
    for operation in operations:
        yield operation.invoked, False, operation.number, operation
        if operation.outcome == OK:
            yield operation.completed, True, operation.number, operation


def _effect(operation: Operation) -> str:
    """Return a key that is equal for operations with the same kind, request and known response values.

    The search treats operations of unknown outcome with equal keys as interchangeable.
    """
    asked, answered = (
        sorted((name, value) for name, value in values.items() if name not in _WITHOUT_EFFECT)
        for values in (operation.asked, operation.answered)
    )
    return repr((operation.kind, asked, answered))


Configuration = tuple[Any, int]
"""A node of the search: a model state, and a bit mask of the open operations that have taken effect in it."""


class _Search:
    """The search for a linearization of one object's operations, which are fed to `begin` and `end` in order of time.

    It holds the configurations that are still possible, and the open operations, each with its own bit.
    """

    def __init__(self, model: Model) -> None:
        self._model = model
        self._possible: set[Configuration] = {(model.initial(), 0)}
        self._bits: dict[int, int] = {}
        self._free: list[int] = []
        # Open operations by bit: `_ending` will succeed later; `_unknown` have unknown outcomes, and are grouped by
        # effect, oldest first.
        self._ending: dict[int, Operation] = {}
        self._unknown: dict[str, dict[int, Operation]] = {}
        self._past: deque[tuple[Operation, list[State]]] = deque(maxlen=config.WINDOW_MAX)
        self._ends = 0
        self.exhausted = False

    def begin(self, operation: Operation) -> bool:
        """Add an invoked operation to the search. Return False if no configuration can lead to its response."""
        bit = self._free.pop() if self._free else 1 << len(self._bits)
        self._bits[operation.number] = bit
        if operation.outcome != OK:
            self._unknown.setdefault(_effect(operation), {})[bit] = operation
            return True
        self._ending[bit] = operation
        left = {
            configuration for configuration in self._possible if not self._model.excluded(configuration[0], operation)
        }
        if left and self._model.reads(operation):
            left = {
                (state, taken if self._model.step(state, operation) is None else taken | bit) for state, taken in left
            }
        self._possible = left or self._possible
        return bool(left)

    def end(self, operation: Operation) -> bool:
        """Process an operation's completion: keep only the configurations in which it has taken effect.

        Returns False if none is left, or if the search has exceeded its limit (`exhausted`).
        """
        bit = self._bits[operation.number]
        found = self._advance_until(bit)
        if not found or self.exhausted:
            return False
        self._past.append((operation, self.states()))
        self._possible = {(state, taken & ~bit) for state, taken in found}
        del self._ending[bit]
        self._release(operation, bit)
        self._ends += 1
        if self._ends % config.UNKNOWN_REVIEW_EVERY == 0:
            self._review_unknown()
        return True

    def _advance_until(self, bit: int) -> set[Configuration]:
        """Return the configurations reached by applying open operations, in any order, until the operation with `bit`
        has taken effect. Stops early and sets `exhausted` beyond CONFIGURATIONS_MAX.
        """
        found: set[Configuration] = set()
        seen = set(self._possible)
        waiting = list(self._possible)
        while waiting:
            configuration = waiting.pop()
            if configuration[1] & bit:
                found.add(configuration)
                continue
            for following in self._successors(configuration):
                if following not in seen:
                    seen.add(following)
                    waiting.append(following)
            if len(seen) > config.CONFIGURATIONS_MAX:
                self.exhausted = True
                return found
        return found

    def _successors(self, configuration: Configuration) -> Iterable[Configuration]:
        state, taken = configuration
        for bit, operation in self._candidates(taken):
            after = self._model.step(state, operation)
            if after is not None and (settled := self._apply_reads(after, taken | bit)) is not None:
                yield settled

    def _candidates(self, taken: int) -> Iterable[tuple[int, Operation]]:
        """Yield the open writes that can be applied next, with their bits, skipping those in the bit mask `taken`.

        Among interchangeable writes of unknown outcome, only the oldest is yielded.
        """
        for bit, operation in self._ending.items():
            if not taken & bit and not self._model.reads(operation):
                yield bit, operation
        for equals in self._unknown.values():
            oldest = next((candidate for candidate in equals.items() if not taken & candidate[0]), None)
            if oldest is not None:
                yield oldest

    def _apply_reads(self, state: State, taken: int) -> Configuration | None:
        """Apply every open read whose response matches `state`, and return the resulting configuration.

        Returns None if `state` rules out the response of an open operation.
        """
        for bit, operation in self._ending.items():
            if taken & bit:
                continue
            if self._model.reads(operation) and self._model.step(state, operation) is not None:
                taken |= bit
            elif self._model.excluded(state, operation):
                return None
        return state, taken

    def _release(self, operation: Operation, bit: int) -> None:
        del self._bits[operation.number]
        self._free.append(bit)
        # Without open operations, all bits are free.
        if not self._bits:
            self._free.clear()

    def _review_unknown(self) -> None:
        """Drop from the search each operation of unknown outcome that every configuration has applied or can never
        apply.
        """
        for effect, equals in list(self._unknown.items()):
            for bit, operation in list(equals.items()):
                if not all(taken & bit or self._model.excluded(state, operation) for state, taken in self._possible):
                    continue
                self._possible = {(state, taken & ~bit) for state, taken in self._possible}
                del equals[bit]
                self._release(operation, bit)
            if not equals:
                del self._unknown[effect]

    def states(self) -> list[State]:
        """Return the model states that are still possible, without duplicates."""
        return list(dict.fromkeys(state for state, _ in self._possible))

    def window(self, offending: Operation) -> list[Operation]:
        """Return the operations to show with a violation, in order of invocation.

        These are open operations, and those that ended since the response of `offending` was last possible. If it was
        not possible during the last WINDOW_MAX completions, only the last completed operation is included.
        """
        since: list[Operation] = []
        for operation, states in reversed(self._past):
            since.append(operation)
            if any(self._model.step(state, offending) is not None for state in states):
                break
        else:
            since = since[:1]
        unknown = [operation for equals in self._unknown.values() for operation in equals.values()]
        still_open = [operation for operation in self._ending.values() if operation is not offending] + unknown[
            -config.WINDOW_MAX :
        ]
        return sorted([*since, *still_open], key=lambda operation: operation.invoked)
