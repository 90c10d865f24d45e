"""Compares the state digests of all peers periodically. A peer that differs from the majority is corrupt.

Every peer records its digest at each log index that is a multiple of `digest_every_entries`; that costs one integer
comparison per entry. Once per period the leader picks a recorded index, or its applied index. The others reply with
their digest at that index, at once or when they reach it. The leader sends the voters' replies to all peers, and each
decides for itself:

- a digest that a majority of *all* voters shares is right; a peer with another one is corrupt (`raftreg.raft.damage`);
- different digests without such a majority raise an alarm, and no peer stops;
- recovering voters and observers are compared, but never part of the majority.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from raftreg.config import Limits
from raftreg.model.status import (
    DigestStatus,
)
from raftreg.raft.clock import now
from raftreg.raft.damage import Damage
from raftreg.raft.mailbox import Mailbox
from raftreg.raft.messages import DigestReply, DigestVerdict, DigestWanted
from raftreg.raft.status import Status
from raftreg.storage.snapshot_file import CheckedRows
from raftreg.storage.view import RowWatch, View

logger = logging.getLogger(__name__)

_WANTED_MAX = 16
_ALARM = "digests"
_SHORT = 8
NEVER = -1


class Pass(Protocol):
    """One scrub pass, which checks all rows of the state in bounded steps. `findings` describes the corruption
    found.
    """

    watch: RowWatch
    rows: int
    findings: list[str]

    def step(self, view: View, rows_max: int, bytes_max: int) -> bool: ...


@dataclass(frozen=True)
class StateChecks:
    """The functions with which the Raft layer checks a replicated state for corruption, without knowing its content.

    `digest(view)` is equal on all peers that have applied the same index, for the same `version`. `checked_rows` (see
    `snapshot_file.CheckedRows`) raises DamagedRecord when the rows contradict the digest. `copy_module` is the program
    that copies the state for a snapshot (`raftreg.storage.snapshot_copy`); None: the node's own process copies it.
    While its digest is None, a peer takes no part in comparisons.
    """

    version: int
    digest: Callable[[View], str | None]
    begin_pass: Callable[[], Pass]
    checked_rows: CheckedRows
    copy_module: str | None = None


def majority_digest(digests: Mapping[str, str], voters: int) -> str | None:
    """Return the digest that more than half of the voters have reported, or None. `voters` is the number of all voters,
    including those that have not replied.
    """
    for digest, count in Counter(digests.values()).items():
        if count * 2 > voters:
            return digest
    return None


@dataclass
class _Checkpoint:
    """The digests that a leader has collected for one log index, by peer. Only those in `counting`, from voters that
    are not recovering, count towards the majority.
    """

    index: int
    counting: dict[str, str]
    others: dict[str, str] = field(default_factory=dict)
    deviating: frozenset[str] = frozenset()
    announced: bool = False


@dataclass(frozen=True)
class _DigestRequest:
    """A leader's pending request for this peer's digest at a log index."""

    leader: str
    index: int
    term: int


class Digests:
    """Records this peer's state digests and compares them with those of the other peers. It does nothing if `checks` is
    None.

    `note_at` is the next index whose digest is due; the caller that applies this entry then calls `note`.
    """

    def __init__(
        self,
        status: Status,
        mailbox: Mailbox,
        damage: Damage,
        *,
        checks: StateChecks | None,
        limits: Limits,
        period_s: float,
    ) -> None:
        self._status = status
        self._mailbox = mailbox
        self._damage = damage
        self._checks = checks
        self._period_s = period_s
        self._every = limits.digest_every_entries
        self._kept_max = limits.digests_kept_max
        self._noted: dict[int, str] = {}
        self._wanted: set[int] = set()
        self._question: _DigestRequest | None = None
        self._generation = status.store.generation
        self._checkpoint: _Checkpoint | None = None
        self._begin_at = now() + period_s
        self._compared_at: float | None = None
        self.compared_index = 0
        self.mismatches = 0
        self.note_at = NEVER
        self._plan_next_digest(status.applied)
        mailbox.register("digest_wanted", self._on_wanted)
        mailbox.register("digest", self._on_digest)
        mailbox.register("digest_verdict", self._on_verdict)
        status.core.on_role_change(self._reset)

    # -- recording ------------------------------------------------------------------------------------------------

    def note(self, index: int) -> None:
        """Record the state's digest for `index`, and send it to the leader if requested. `index` must be the last
        applied entry.
        """
        self._plan_next_digest(index)
        if (digest := self.now()) is None:
            return
        self._noted[index] = digest
        if len(self._noted) > self._kept_max:
            del self._noted[next(iter(self._noted))]
        if self._question is not None and self._question.index == index:
            self._reply(self._question)

    def _plan_next_digest(self, applied: int) -> None:
        if self._checks is not None:
            self._wanted = {index for index in self._wanted if index > applied}
            self.note_at = min([(applied // self._every + 1) * self._every, *self._wanted])

    def want(self, index: int) -> None:
        """Arrange to record the digest at an additional log index, unless a later entry is already applied or too many
        such requests wait.
        """
        applied = self._status.applied
        if self._checks is None or index in self._noted:
            return
        if index == applied:
            self.note(index)
        elif index > applied and len(self._wanted) < _WANTED_MAX:
            self._wanted.add(index)
            self._plan_next_digest(applied)

    def noted(self) -> dict[int, str]:
        """Return the recorded digests by log index, in ascending order."""
        return dict(sorted(self._noted.items()))

    def now(self) -> str | None:
        """Return the digest of the applied state, or None if it has no digest."""
        return None if self._checks is None else self._checks.digest(self._status.store.view())

    @property
    def version(self) -> int | None:
        return None if self._checks is None else self._checks.version

    # -- every tick -----------------------------------------------------------------------------------------------

    def tick(self) -> None:
        if self._checks is None:
            return
        if self._status.store.generation != self._generation:
            # A snapshot has replaced the state: digests of the old one say nothing about this peer any more.
            self._generation = self._status.store.generation
            self._noted.clear()
            self._question = None
            self._plan_next_digest(self._status.applied)
        if self._status.is_leader and now() >= self._begin_at:
            self._begin_at = now() + self._period_s
            self._conclude()
            if self._status.others or self._linked():
                self._start_comparison()

    def _reset(self) -> None:
        self._checkpoint = self._question = None

    def _linked(self) -> list[str]:
        return [*sorted(self._status.connected), *self._status.observers]

    def _start_comparison(self) -> None:
        assert self.version is not None
        index = self._due_index()
        self.want(index)
        if index not in self._noted:
            return
        self._checkpoint = _Checkpoint(index, {self._status.name: self._noted[index]})
        for peer in self._linked():
            question = DigestWanted(type="digest_wanted", term=self._status.term, index=index, version=self.version)
            self._mailbox.send_after_commit(peer, question)

    def _due_index(self) -> int:
        """Return the log index at which to compare next: the last multiple of `digest_every_entries`, which the others
        have recorded too. If that is already compared or was not recorded here, return the applied index.
        """
        due = self._status.applied // self._every * self._every
        return due if due in self._noted and due > self.compared_index else self._status.applied

    def _conclude(self) -> None:
        """End the current digest comparison without waiting for further voters. Send the collected digests to all
        connected peers if a majority agrees, or if they differ.
        """
        checkpoint = self._checkpoint
        if checkpoint is None or checkpoint.announced:
            return
        agreed = majority_digest(checkpoint.counting, self._voter_count) is not None
        if agreed or len(set(checkpoint.counting.values())) > 1:
            self._announce(checkpoint)

    @property
    def _voter_count(self) -> int:
        """The number of voters."""
        return len(self._status.voters)

    # -- messages -------------------------------------------------------------------------------------------------

    def _is_from_leader(self, peer: str, message: DigestWanted | DigestVerdict) -> bool:
        term = message["term"]
        version = message["version"]
        return (peer, term, version) == (self._status.leader, self._status.term, self.version)

    def _on_wanted(self, peer: str, message: DigestWanted) -> None:
        """Handle the leader's request for the digest at a log index: reply now, or once that entry is applied."""
        if not self._is_from_leader(peer, message):
            return
        self._question = _DigestRequest(peer, message["index"], message["term"])
        if message["index"] in self._noted:
            self._reply(self._question)
        else:
            self.want(message["index"])

    def _reply(self, question: _DigestRequest) -> None:
        assert self.version is not None
        self._question = None
        reply = DigestReply(
            type="digest",
            term=question.term,
            index=question.index,
            version=self.version,
            digest=self._noted[question.index],
        )
        self._mailbox.send_after_commit(question.leader, reply)

    def _on_digest(self, peer: str, message: DigestReply) -> None:
        checkpoint = self._checkpoint
        status = self._status
        if checkpoint is None or not status.is_leader or message["term"] != status.term:
            return
        if (message["index"], message["version"]) != (checkpoint.index, self.version):
            return
        replies = checkpoint.counting if self._counts(peer) else checkpoint.others
        replies[peer] = message["digest"]
        self._examine(checkpoint)

    def _counts(self, peer: str) -> bool:
        """Return whether a peer's digest counts towards the majority."""
        return self._status.is_voter(peer) and peer not in self._status.recovering_peers

    def _examine(self, checkpoint: _Checkpoint) -> None:
        right = majority_digest(checkpoint.counting, self._voter_count)
        answers = {**checkpoint.counting, **checkpoint.others}
        deviating = frozenset(peer for peer, digest in answers.items() if right is not None and digest != right)
        new = deviating - checkpoint.deviating
        if right is not None:
            checkpoint.deviating = deviating
            self._damage.suspect(deviating)
        if new or (len(checkpoint.counting) == self._voter_count and not checkpoint.announced):
            self._announce(checkpoint)

    def _announce(self, checkpoint: _Checkpoint) -> None:
        checkpoint.announced = True
        if checkpoint.deviating:
            logger.error("digest comparison at log index %d: %s", checkpoint.index, _differing(checkpoint.deviating))
        assert self.version is not None
        for peer in self._linked():
            verdict = DigestVerdict(
                type="digest_verdict",
                term=self._status.term,
                index=checkpoint.index,
                version=self.version,
                digests=checkpoint.counting,
            )
            self._mailbox.send_after_commit(peer, verdict)
        self._compare(checkpoint.index, checkpoint.counting)
        if checkpoint.deviating and self._status.name not in checkpoint.deviating:
            self.mismatches += 1  # `_compare` counts a mismatch of this peer itself

    def _on_verdict(self, peer: str, message: DigestVerdict) -> None:
        """Compare this peer's digest with the voters' digests that the leader has collected."""
        digests = message["digests"]
        if not all(isinstance(digest, str) for digest in digests.values()):
            logger.warning("ignoring malformed state digests from peer %s", peer)
        elif self._is_from_leader(peer, message) and digests.keys() <= self._status.voters:
            self._compare(message["index"], digests)

    def _compare(self, index: int, digests: Mapping[str, str]) -> None:
        right = majority_digest(digests, self._voter_count)
        own = self._noted.get(index)
        if right is None and len(set(digests.values())) == 1:
            return  # the leader counts fewer voters: the last change has not arrived here yet
        if right is None:
            self.mismatches += 1
            disagreement = _disagreement(index, digests, self._status.store.program.scrub)
            self._damage.raise_alarm(_ALARM, disagreement)
            logger.error("%s", disagreement)
        elif own is not None and own != right:
            self.mismatches += 1
            self._damage.report(
                f"its state at index {index} has digest {own[:_SHORT]}, a majority of the voters has {right[:_SHORT]}"
            )
        elif own is not None:
            self._damage.clear_alarm(_ALARM)
            self.compared_index = max(index, self.compared_index)
            self._compared_at = now()

    # -- status ---------------------------------------------------------------------------------------------------

    def status(self) -> DigestStatus:
        return {
            "mismatches": self.mismatches,
            "compared_index": self.compared_index,
            "compared_age_s": None if self._compared_at is None else now() - self._compared_at,
        }


def _differing(peers: Iterable[str]) -> str:
    return f"the states of {', '.join(sorted(peers))} differ from that of a majority"


def _disagreement(index: int, digests: Mapping[str, str], scrub: str) -> str:
    reported = ", ".join(f"{peer}={digest[:_SHORT]}" for peer, digest in sorted(digests.items()))
    return (
        f"the digests at index {index} differ and no majority of the voters agrees ({reported}): no peer stops; "
        f"bring all peers up and {scrub}"
    )
