"""The status of a gateway in a group. Only the leader syncs with the registry, so followers relay its status."""

import logging
from contextlib import suppress
from hashlib import sha256
from typing import Annotated, Any, TypedDict

import orjson

from raftreg.listeners.monitoring import Check, failing_if
from raftreg.peer.readiness import votes
from raftreg.service.age_clock import age_now
from raftreg.service.figures import Figure, fields_of
from raftreg.service.known_time import known_time
from raftreg.service.problems import Problem, texts_by_name
from raftreg.service.workers import Runner, Worker, WorkersStatus
from zonegw.config.gateway import Config
from zonegw.database.zone_end import RETIRED
from zonegw.errors import GatewayError, Unavailable
from zonegw.gateway.status import CATCHING_UP, DEGRADED, ONLINE, GatewayFigures, check_from, readiness
from zonegw.group.peers import STATUS_PATH, PeerAway, Peers
from zonegw.group.repair import Repair
from zonegw.group.replica import Replica
from zonegw.group.roles import Roles
from zonegw.identity.revoked_tokens import revoked_ids

logger = logging.getLogger(__name__)

_REFRESH_EVERY_S = 0.5
# How long a leader's report stays valid: long enough to bridge a change of leader.
_VALID_S = 3.0


def checks_of_peer(replica: Replica) -> dict[str, Check]:
    """Return the /readyz checks that both gateways and witnesses of a group have."""
    return {"voting": votes(replica.raft), "quorum": check_from(replica.caught_up)}


class PeerGauges(TypedDict):
    """The metrics that both gateways and witnesses of a group have."""

    group_has_leader: Annotated[
        bool, Figure("1 while this peer knows a leader of its group.", metric="group_has_leader")
    ]
    group_recovering: Annotated[
        bool,
        Figure("1 while this peer has no vote because its disk is new or was rolled back.", metric="group_recovering"),
    ]
    group_term: Annotated[int, Figure("Raft term of the group.", metric="group_term")]
    group_applied_index: Annotated[
        int, Figure("Index of the group's log that this peer has applied.", metric="group_applied_index")
    ]
    group_voters: Annotated[int, Figure("Gateways and witnesses that vote.", metric="group_voters")]
    group_voters_connected: Annotated[
        int, Figure("Voters that this peer is connected with, itself included.", metric="group_voters_connected")
    ]
    group_peer_connected: Annotated[
        dict[str, bool],
        Figure("1 while the link to this voter of the group is open.", metric="group_peer_connected", label="peer"),
    ]
    group_stalled_seconds_total: Annotated[
        float,
        Figure("Total delay of this peer's heartbeats because it was too busy.", metric="group_stalled_seconds_total"),
    ]
    group_digest_mismatches_total: Annotated[
        int, Figure("Comparisons in which the databases of the peers differed.", metric="group_digest_mismatches_total")
    ]
    group_digest_compared_age_seconds: Annotated[
        float | None,
        Figure(
            "Time since this peer's database last matched a majority; unknown: not yet.",
            metric="group_digest_compared_age_seconds",
        ),
    ]
    group_scrub_pass_age_seconds: Annotated[
        float | None,
        Figure(
            "Time since all rows of this peer's database were last verified; unknown: not yet.",
            metric="group_scrub_pass_age_seconds",
        ),
    ]


class GroupDocument(TypedDict, total=False):
    """The part of a gateway's status that exists only in a group."""

    group: Annotated[
        dict[str, Any],
        Figure(
            "Only at a gateway of a group: its `name` and `role`, whether it `leads`, the `leader`, `term`, "
            "`applied` index, the number of `voters` and `voters_connected`, the number of `older_gateways` that "
            "are refused for their release, the `integrity` of its database, and the `peers` by name."
        ),
    ]
    copies_missing: Annotated[
        int | None,
        Figure(
            "Only in a group: the number of files of image data that are on fewer gateways than `group.copies`; "
            "unknown until they are counted.",
            metric="copies_missing",
            of_leader=True,
        ),
    ]


class GroupFigures(GatewayFigures, GroupDocument, PeerGauges):
    """All figures of which a gateway of a group makes its metrics. A witness has a few of them."""

    group_leads: Annotated[bool, Figure("1 while this gateway leads its group.", metric="group_leads")]
    group_refuses_uploads: Annotated[
        bool,
        Figure(
            "1 at the leader while fewer gateways are connected than an upload needs (group.copies_min).",
            metric="group_refuses_uploads",
        ),
    ]


_OF_LEADER = [field.name for field in fields_of(GroupFigures) if field.figure.of_leader]


def gauges_of_peer(replica: Replica) -> PeerGauges:
    raft = replica.raft
    integrity = replica.integrity.status()
    connected = {name: raft.is_connected(name) for name in raft.others}
    return {
        "group_has_leader": raft.leader is not None,
        "group_recovering": raft.recovering,
        "group_term": raft.term,
        "group_applied_index": raft.applied,
        "group_voters": len(raft.status.voters),
        "group_voters_connected": 1 + sum(connected.values()),
        "group_peer_connected": connected,
        "group_stalled_seconds_total": raft.stalls.total_s,
        "group_digest_mismatches_total": integrity["digest"]["mismatches"],
        "group_digest_compared_age_seconds": integrity["digest"]["compared_age_s"],
        "group_scrub_pass_age_seconds": integrity["scrub"]["finished_age_s"] if integrity["scrub"] else None,
    }


def figures_of_witness(replica: Replica, background: Runner, problem: Problem) -> dict[str, Any]:
    """Return the values of `GroupFigures` that a witness has."""
    return {
        **gauges_of_peer(replica),
        "errors": texts_by_name([problem]) | background.failures(),
        "workers": background.status(),
        "disk_free_bytes": replica.store.free_disk_bytes(),
        "disk_reserve_bytes": replica.limits.disk_reserve_bytes,
    }


class LeaderReports:
    """A cache of the latest status document from the group's leader, which may have been this gateway."""

    def __init__(self, replica: Replica, peers: Peers) -> None:
        self._replica = replica
        self._peers = peers
        self._document: dict[str, Any] | None = None
        self._requested_at = 0.0
        self._complete_to: float | None = None

    @property
    def document(self) -> dict[str, Any] | None:
        """The leader's latest status document, or None if it is missing or older than _VALID_S."""
        return self._document if age_now() - self._requested_at < _VALID_S else None

    @property
    def state(self) -> str:
        document = self.document
        return DEGRADED if document is None else str(document["state"])

    def staleness_s(self) -> float | None:
        """Return the catalogue's staleness in seconds according to the leaders' reports; None if none has reported it.

        The value is an upper bound. It stays valid under later leaders, since the catalogue is never rolled back.
        """
        return None if self._complete_to is None else age_now() - self._complete_to

    def note(self, document: dict[str, Any], requested_at: float) -> None:
        self._document = document
        self._requested_at = requested_at
        if document["staleness_s"] is not None:
            complete_to = requested_at - document["staleness_s"]
            self._complete_to = max(complete_to, self._complete_to or complete_to)

    async def fetch(self) -> None:
        """Fetch and cache the leader's status document, if another gateway leads and responds."""
        leader = self._replica.raft.leader
        requested_at = age_now()
        if leader is None or leader not in self._peers.linked():
            return
        with suppress(PeerAway):
            response = await self._peers.request(leader, "GET", STATUS_PATH, max_s=_VALID_S)
            if response.status != 200:
                return
            document = orjson.loads(response.body)
            if document["group"]["leads"]:
                self.note(document, requested_at)
                _note_registry_time(document)


def _note_registry_time(document: dict[str, Any]) -> None:
    """Take the registry's time from the leader's status document, since a follower sends no heartbeats."""
    time_s = document.get("registry_time_s")
    # During a partition, the leader's last report may be older than this gateway's own.
    may_be_older = document["state"] == DEGRADED and known_time.registry_s() is not None
    if time_s is not None and not may_be_older:
        known_time.note_registry_time(time_s)


class GroupStatus:
    """The state, health checks and status document of a gateway in a group. Implements
    `zonegw.api.admission.Status`. `background` runs the workers that outlive roles.
    """

    FIGURES: type = GroupFigures

    def __init__(
        self,
        config: Config,
        replica: Replica,
        roles: Roles,
        peers: Peers,
        reports: LeaderReports,
        repair: Repair,
        background: Runner,
    ) -> None:
        self._config = config
        self._replica = replica
        self._roles = roles
        self._peers = peers
        self._reports = reports
        self._repair = repair
        self._background = background
        self._problem = Problem("group", logger, self._find_problems)
        self.is_stopping = False

    def worker(self) -> Worker:
        """Return the worker that refreshes the cached status document of the leader."""
        return Worker(self.refresh, _REFRESH_EVERY_S)

    async def refresh(self) -> None:
        if self._roles.current.leads:
            requested_at = age_now()
            self._reports.note(self.document(), requested_at)
        else:
            await self._reports.fetch()

    @property
    def state(self) -> str:
        role = self._roles.current
        own = role.status.state
        if role.leads or own == RETIRED:
            return own
        if self._replica.lacks_majority:
            return DEGRADED
        is_outdated = self._reports.state == ONLINE and role.status.is_list_changing()  # the report is older
        return CATCHING_UP if is_outdated else self._reports.state

    def staleness_s(self) -> float | None:
        feed = self._roles.current.sync.feed
        known = feed.measured_staleness_s(), self._reports.staleness_s(), feed.staleness_s()
        return next((age_s for age_s in known if age_s is not None), None)

    def is_retired(self) -> bool:
        return self._roles.current.status.is_retired()

    def cursor(self) -> str:
        return self._roles.current.status.cursor()

    async def reached(self, cursor: str) -> None:
        if not self._replica.lacks_majority:  # else routing refuses the request, or marks its response as stale
            await self._replica.caught_up()
        await self._roles.current.status.reached(cursor)

    async def check_health(self) -> None:
        """Raise a GatewayError if this gateway is stopping, can't catch up with a quorum, or can't reach the leader's
        API.
        """
        if self.is_stopping:
            raise Unavailable("this gateway is stopping", retry_after_s=1)
        await self._replica.caught_up()
        if (refusal := self._peers.leader_unreachable()) is not None:
            raise refusal

    def checks(self) -> dict[str, Check]:
        """Return the readiness checks for /readyz, by name."""
        return {
            "shutdown": failing_if(lambda: self.is_stopping, "this gateway is stopping"),
            **readiness(lambda: self._roles.current.status),
            **checks_of_peer(self._replica),
            "forwarding": failing_if(
                lambda: self._peers.leader_unreachable() is not None, "the API of the leading gateway can't be reached"
            ),
        }

    def settings(self) -> dict[str, str]:
        """Return hashes of the settings that must be equal at all gateways, for comparison within the group.

        A difference in them would otherwise show only as intermittent failures.
        """
        stores = self._config.stores
        kinds = sorted(
            (store.name, store.zone or "", type(store).__name__, getattr(store, "shared", False)) for store in stores
        )
        kinds += sorted(
            (store.name, "", "deduplicate", True) for store in stores if getattr(store, "deduplicate", False)
        )
        contents = {"the tokens files": self._tokens(), "the [[stores]]": repr(kinds).encode()}
        steps = self._config.imports
        events = self._config.notifications
        # Only if they are used, as in the previous release, whose hashes are compared with these.
        if steps.unpack or steps.convert_to or steps.inject:
            import_settings = steps.unpack, steps.convert_to, sorted(steps.inject.items())
            contents["the steps of [import]"] = repr(import_settings).encode()
        if events is not None:
            event_settings = events.exchange, sorted(events.topics), sorted(events.disabled)
            contents["the [notifications]"] = repr(event_settings).encode()
        if (key_manager := self._config.key_manager) is not None:
            contents["the settings of [key_manager]"] = repr(sorted(key_manager.certificates.items())).encode()
        return {name: sha256(content).hexdigest() for name, content in contents.items()}

    def _tokens(self) -> bytes:
        """Return what must be equal in all tokens files. A revoked token may remain in some of them."""
        role = self._roles.current
        file = self._config.auth.tokens_file
        with suppress(OSError, GatewayError):
            if revoked := revoked_ids(role.store.committed()):
                return role.machine.authenticator.tokens_fingerprint(revoked)
            if file is not None:
                return file.read_bytes()
        return b""

    def _find_problems(self) -> list[str | None]:
        return [self._replica.describe_problems(), *self._peers.describe_problems(self.settings())]

    def document(self) -> dict[str, Any]:
        """Return the gateway's `StatusDocument` and `GroupDocument`. A follower adds what only the leader knows."""
        role = self._roles.current
        document = role.status.document()
        failures = self._background.failures()
        own: GroupDocument = {
            "group": self._replica.status() | {"leads": role.leads, "older_gateways": len(self._peers.too_old)},
            "copies_missing": self._repair.missing if role.leads else None,
        }
        document.update(own, state=self.state, staleness_s=self.staleness_s())
        document["tasks_failed"] += len(failures)
        document["errors"] |= texts_by_name([self._problem]) | failures
        if role.leads:
            document["errors"] |= texts_by_name([self._repair.problem])
        elif (report := self._reports.document) is not None:
            problems = [self._repair.problem.name, *role.status.problems_of_leader]
            if "limits" not in document["errors"]:  # only the leader knows the use of some limits
                problems.append("limits")
            document["errors"] |= {name: report["errors"][name] for name in problems if name in report["errors"]}
            document |= {name: report[name] for name in _OF_LEADER if name in report}  # its release may lack some
            document["limits_used"] = report.get("limits_used", {}) | document["limits_used"]
            document["group"]["peers"] = report["group"]["peers"]
        return document

    def workers(self) -> WorkersStatus:
        return {"workers": self._roles.current.background.status() | self._background.status()}

    def figures(self) -> dict[str, Any]:
        """Return the values of `FIGURES`, for the metrics."""
        role = self._roles.current
        gauges = {**role.status.gauges(self.state), **gauges_of_peer(self._replica), "group_leads": role.leads}
        gauges["group_refuses_uploads"] = role.leads and self._repair.are_uploads_refused
        return {**self.document(), **self.workers(), **gauges}
