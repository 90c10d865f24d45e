"""The uplink: this gateway's link to the registry, through which its subsystems send their requests.

Heartbeats test the link in the background. After `heartbeat_failures_max` failures in a row the link counts as down:
client requests don't use it until a heartbeat succeeds. That heartbeat goes to the leader; while the link is up, a
follower or observer may respond instead.

A registry below FEATURE_LEVEL_MIN counts as unreachable, since it might refuse writes that this zone has acknowledged.
It gets only what can't harm the zone: registrations, heartbeats, health checks, and reads of signed revocations.
"""

import asyncio
import logging
import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, cast

import msgspec

from raftreg import errors
from raftreg.client.client import Client, FeedFilter
from raftreg.client.relays import Directory
from raftreg.client.revocation_reads import RevocationNews
from raftreg.client.transport import Attempt
from raftreg.client.witness import Witness
from raftreg.client.zones import Lease
from raftreg.credentials.holder import CertificateHolder
from raftreg.credentials.revocations import Revocation, RevocationList
from raftreg.model.feature_levels import FEATURE_LEVEL, FEATURE_LEVEL_MIN
from raftreg.model.restrictions import RestrictedZone
from raftreg.protocol import cloud_size, wire
from raftreg.protocol.zone_report import BYTES_MAX, ERRORS_CHARS_MAX, FIGURE_MAX, STORES_CHARS_MAX, ZoneReport
from raftreg.service.age_clock import age_now
from raftreg.service.known_time import known_time
from raftreg.service.logs import STATE_CHANGE
from raftreg.service.problems import Problem
from raftreg.service.workers import Worker, long_wait
from raftreg.wan.idle_timeout import IdleTimeout
from zonegw.config.gateway import Config
from zonegw.errors import RegistryAway, RegistryRefused
from zonegw.records import (
    Access,
    BootstrapChunk,
    FeedMessage,
    Handshake,
    HandshakeAnswer,
    Image,
    Position,
)
from zonegw.sync import registry_images
from zonegw.sync.bulk_reads import BulkReads, OnFailure
from zonegw.sync.registry_calls import RegistryCalls, parse_position, translated_errors
from zonegw.sync.takeover import Takeover

logger = logging.getLogger(__name__)


REGISTER_EVERY_S = 7 * 86_400.0
"""How often a running gateway registers again. The registry removes gateways that have not registered for years."""
_DOUBLINGS_MAX = 8
# While the link is down, the client's own deadline expires this much earlier, because its error names the cause.
_REASON_S = 0.5
_NOT_REACHED = "the registry was not reached yet"

_REPORTED = ("staleness_s", "queue_depth", "queue_oldest_s", "parked", "runway_s", "ids_on_hand", "unregistered_images")
_LINK_FIGURES = ("link_round_trip_s", "link_sent_bytes_per_s", "link_received_bytes_per_s", "drain_estimate_s")
_REPORTED_OF_GROUP = ("voters", "voters_connected", "older_gateways")
_REPORTED_BYTES = ("dedup_uploaded_bytes", "dedup_stored_bytes", "copied_image_bytes", "copied_link_bytes")

StatusSource = Callable[[], dict[str, Any]]
"""A function that returns the gateway's status document."""


def _registry_client(config: Config, holder: CertificateHolder | None) -> Client:
    """Create the client for the registry that `config` names."""
    tls = config.tls
    limits = config.limits
    context = (holder or CertificateHolder(tls)).api_client_context() if tls else None
    # Without TLS, which is possible on loopback only, the registry takes the names from headers.
    names = {wire.HEADER_ZONE: config.zone, wire.HEADER_GATEWAY: config.gateway}
    return Client(
        config.endpoints,
        ssl=context,
        headers=None if tls else names,
        deadline_s=limits.uplink_deadline_s,
        attempt_s=limits.uplink_attempt_s,
        connect_s=limits.uplink_connect_s,
        learnt=config.data_dir / "registry-endpoints.json",
        spares_leader=True,
        adaptive=True,
        any_cluster=True,  # `History` checks that, and remembers it across restarts
    )


async def renew_certificate(config: Config, holder: CertificateHolder) -> bytes:
    """Request a renewed certificate for this gateway from the registry.

    Each gateway of a group renews its own copy, including followers, so this opens its own connection.
    """
    async with _registry_client(config, holder) as client:
        return await client.renewed_certificate()


def _report(status: StatusSource, every_s: float, stores: list[str]) -> ZoneReport | None:
    """Build the zone's status report for a heartbeat, which the registry's console shows.

    A failure is logged and returns None, because the heartbeat, which renews the gateway's lease, must not depend on
    the report.
    """
    try:
        document = status()
        figures = {
            name: round(min(max(value, 0), FIGURE_MAX), 3)
            for name in (*_REPORTED, *_LINK_FIGURES)
            if (value := document.get(name)) is not None
        }
        figures |= {name: min(max(document.get(name, 0), 0), BYTES_MAX) for name in _REPORTED_BYTES}
        group = {name: document["group"][name] for name in _REPORTED_OF_GROUP if name in document.get("group", ())}
        names = ",".join(document["errors"])[:ERRORS_CHARS_MAX]
        offered = ",".join(stores)
        if len(offered) <= STORES_CHARS_MAX:  # a truncated list would get valid rules refused
            figures["stores"] = offered
        return msgspec.convert(
            {"state": document["state"], "every_s": every_s, "errors": names, **figures, **group}, ZoneReport
        )
    except Exception as error:
        logger.warning(
            "heartbeats are sent without the zone's status report, since the status can't be read: %r", error
        )
        return None


class Uplink(RegistryCalls):
    """A gateway's connection to the registry, with heartbeats that track whether the link is up.

    With `was_up`, the link starts as up, as it was at the group's previous leader, until a heartbeat fails. Without the
    machine's `holder`, the link sees neither certificate revocations nor renewals. `supported_level(in_force)`
    returns the feature level to report as the highest that the zone supports.
    """

    def __init__(
        self,
        config: Config,
        client: Client | None = None,
        *,
        holder: CertificateHolder | None = None,
        was_up: bool = False,
        supported_level: Callable[[int], int] = lambda _in_force: FEATURE_LEVEL,
    ) -> None:
        super().__init__(config, client or _registry_client(config, holder))
        self._limits = config.limits
        self._holder = holder
        self._supported_level = supported_level
        self.paths = self._client.paths
        self.traffic = self._client.traffic
        self._wanted = FeedFilter(tenants=frozenset(config.tenants), replica_zone=config.zone)
        self.bulk = BulkReads(self._client, self._request)
        self.takeover = Takeover(self._client, config.zone, self._request)
        self.witness = Witness(self._client, config.data_dir)
        self._failures = config.limits.heartbeat_failures_max
        if was_up:
            self._failures -= 1
        self._registered = False
        # Whether the registry has accepted a heartbeat since the last registration, and has refused none since.
        self._is_known = False
        # How long the last successful heartbeat took.
        self.round_trip_s = 0.0
        self._has_lease = False
        self._start_at: float | None = float("-inf") if was_up else None
        self._start_lock = asyncio.Lock()
        self._slack_s = 0
        self._pause_s = 0.0
        # The feature level in force, as far as it is known; never below FEATURE_LEVEL_MIN.
        self.level = FEATURE_LEVEL_MIN
        self._level_known = asyncio.Event()
        self._level_known.set()
        # The cluster ID that came with the latest position.
        self.cluster_id: str | None = None
        self._unanswered_since: float | None = None
        self.problem = Problem("uplink", logger, level=logging.DEBUG, of_leader=True)
        self.problem.set(None if was_up else _NOT_REACHED)
        self._on_link_change: list[Callable[[bool], None]] = []
        self._on_return: list[Callable[[Position | None], None]] = []
        self._on_position: list[Callable[[tuple[int, int], float], None]] = []
        self._on_retired: list[Callable[[], None]] = []
        self._on_revocation: list[Callable[[], None]] = []

    def on_link_change(self, listener: Callable[[bool], None]) -> None:
        """Call `listener(up)` whenever the link comes up or goes down."""
        self._on_link_change.append(listener)

    def on_return(self, listener: Callable[[Position | None], None]) -> None:
        """Call `listener(position)` when the link has come up, after the listeners of `on_link_change`.

        `position` is the leader's, as `position()` would return it.
        """
        self._on_return.append(listener)

    def on_position(self, listener: Callable[[tuple[int, int], float], None]) -> None:
        """Call `listener(position, age_s)` for each heartbeat response that has the registry's position.

        At `position` the registry had everything that was written up to `age_s` seconds ago.
        """
        self._on_position.append(listener)

    def on_retired(self, listener: Callable[[], None]) -> None:
        """Call `listener()` whenever a heartbeat or the changefeed reports that this zone is retired."""
        self._on_retired.append(listener)

    def on_revocation(self, listener: Callable[[], None]) -> None:
        """Call `listener()` whenever the changefeed reports that certificates were revoked."""
        self._on_revocation.append(listener)

    def _report_revocation(self, message: Mapping[str, Any]) -> None:
        if message.get("name") == self._config.gateway:  # it has a new certificate, and has lost its endpoint
            self._registered = False
        for listener in self._on_revocation:
            listener()

    def _report_retired(self) -> None:
        for listener in self._on_retired:
            listener()

    @property
    def up(self) -> bool:
        """Whether heartbeats show the registry as reachable, so that requests which a client waits for should be
        tried.
        """
        return self._failures < self._limits.heartbeat_failures_max

    def unanswered_s(self) -> float:
        """Return the seconds since the first heartbeat after the last successful one was sent; 0 if none was sent
        since.
        """
        return 0.0 if self._unanswered_since is None else age_now() - self._unanswered_since

    def expect_level(self, level: int | None) -> None:
        """Begin with the feature level that the registry reported last. Call this before `run_heartbeats`.

        Unless that level is high enough, only a heartbeat can allow other requests.
        """
        if level is not None and level >= FEATURE_LEVEL_MIN:
            self.level = level
        else:
            self._level_problem = _NOT_REACHED
            self._level_known.clear()

    async def wait_for_level(self) -> None:
        """Wait until the registry is known to have had a sufficient feature level."""
        with long_wait():
            await self._level_known.wait()

    def expect_zones(self, count: int) -> None:
        """Scale the timeouts for a cloud with `count` zones. Heartbeat responses keep the count up to date."""
        if (slack_s := cloud_size.slack_s(count)) != self._slack_s:
            self._slack_s = self._client.endpoints.slack_s = slack_s

    @property
    def slack_s(self) -> int:
        """The seconds that are added to timeouts in a cloud with many zones; 0 in a small cloud."""
        return self._slack_s

    async def _stagger_start(self) -> None:
        """Delay the first requests by a random time if the cloud is large and a trial request to the registry is slow.

        A slow response suggests that many zones are starting at once.
        """
        if self._start_at is None and self._slack_s:
            async with self._start_lock:
                if self._start_at is None:
                    self._start_at = await self._choose_start_delay_s() + age_now()
        if self._start_at is None:
            self._start_at = float("-inf")
        elif (wait_s := self._start_at - age_now()) > 0:
            await asyncio.sleep(wait_s)

    async def _choose_start_delay_s(self) -> float:
        """Send a trial request, and return how many seconds to wait before connecting: 0 unless it was slow."""
        began = age_now()
        with suppress(errors.RegistryError):
            await self._client.request("GET", "/healthcheck", deadline_s=self._limits.uplink_attempt_s)
        if age_now() - began < self._limits.uplink_connect_s:
            return 0.0
        wait_s = random.uniform(0, cloud_size.start_spread_s(self._slack_s))
        logger.info(
            "the registry responds slowly, perhaps because many zones are starting; connecting in %.0f s", wait_s
        )
        return wait_s

    async def close(self) -> None:
        await self.witness.save()
        await self._client.close()

    async def run_heartbeats(self, status: StatusSource | None = None) -> None:
        """Register the gateway, then send heartbeats with a report built from `status`. Runs until cancelled."""
        await self._stagger_start()
        while True:
            if self._unanswered_since is None:
                self._unanswered_since = age_now()
            try:
                deadline_s = self._beat_max_s()
                # Not `asyncio.timeout`: the round trip may be measured only during this heartbeat.
                async with IdleTimeout(partial(self.paths.extend_deadline, deadline_s + (0 if self.up else _REASON_S))):
                    position = await self._register_and_heartbeat(deadline_s, status)
                self._unanswered_since = None
                self._is_known = True
                self._record_heartbeat_result(None, position)
            except (RegistryAway, RegistryRefused, TimeoutError) as error:
                if isinstance(error, RegistryRefused):
                    self._is_known = False
                if isinstance(error, RegistryRefused) and error.code == errors.GatewayRetired.code:
                    self._report_retired()
                self._record_heartbeat_result(_describe_failed_heartbeat(error))
            await asyncio.sleep(self._next_beat_s())

    def _next_beat_s(self) -> float:
        """Return the seconds to wait before the next heartbeat.

        A large cloud adds jitter, and backoff while the link is down: the zones' attempts alone would keep a registry
        overloaded.
        """
        if not self._slack_s:
            return self._interval_s()
        if self.up:
            return self._interval_s() * random.uniform(0.8, 1)
        doublings = min(self._failures - self._limits.heartbeat_failures_max, _DOUBLINGS_MAX)
        return random.uniform(0.5, 1) * min(self._slack_s << doublings, cloud_size.start_spread_s(self._slack_s))

    def _interval_s(self) -> float:
        return max(self._limits.heartbeat_interval_s, self._pause_s)

    def _beat_max_s(self) -> float:
        """Return the timeout of a heartbeat in seconds.

        It allows two round trips for a new connection or, while the link is down, the time to register again.
        """
        if not self.up:
            return self._limits.uplink_deadline_s + 4 * self._slack_s
        deadline_s = self._limits.heartbeat_deadline_s
        return deadline_s + min(2 * self.round_trip_s, deadline_s) + self._pause_s

    async def _register_and_heartbeat(self, deadline_s: float, status: StatusSource | None) -> Position | None:
        """Register the gateway if that is due, send a heartbeat, and return the position in its response.

        After an outage, a known gateway registers only once the link is up, so that its writes need not wait for that.
        A large cloud keeps the order: the registrations of all its zones need the long deadline of a link that is down.
        """
        with translated_errors():
            registers_later = self._is_known and not self.up and not self._slack_s
            if not self._registered and not registers_later:
                # the next request registers the zone too, and a mass start should need few commits
                needs_zone = not self._is_known and not self._slack_s
                self._is_known = False
                if needs_zone:
                    await self._client.register_zone(self._config.zone)
                await self._register_gateway()
                self._registered = True
            report = _report(status, self._interval_s(), self._config.own_stores) if status else None
            return await self._heartbeat(deadline_s, report, is_regular=self.up)

    async def _register_gateway(self) -> None:
        await self._client.register_gateway(self._config.zone, self._config.gateway, self._config.advertise or "")

    def registration_worker(self) -> Worker:
        """Return the worker that regularly registers this gateway again, to show that its name is still in use."""

        async def register() -> None:
            with suppress(errors.RegistryError):  # there are many more attempts before the name counts as unused
                await self._register_gateway()

        return Worker(register, REGISTER_EVERY_S, waits_first=True)

    async def _heartbeat(
        self, deadline_s: float | None = None, report: ZoneReport | None = None, *, is_regular: bool = False
    ) -> Position | None:
        """Renew the gateway's lease, and return a lower bound of the responding peer's position; None if it is unknown.

        The leader responds, but a follower or observer may do so if `is_regular` is set.
        """
        sent_at = age_now()
        zone = self._config.zone
        gateway = self._config.gateway
        # After a failure the leader decides whether the link is down. But it can't take all zones of a lost follower.
        relay = is_regular and self._has_lease and (self._failures == 0 or self._slack_s > 0)
        level = self._supported_level(self.level)
        try:
            lease = await self._client.heartbeat(
                zone, gateway, level=level, deadline_s=deadline_s, report=report, is_regular=is_regular, relay=relay
            )
        except errors.GatewayTooOld as error:
            # The level has risen without this zone. From now on, no other gateway of its group can hold it back.
            self.level = min(error.details["level"], FEATURE_LEVEL)
            raise
        self.witness.note(lease.get("receipt"))
        self._note_level(lease)
        self._has_lease = True
        self.expect_zones(lease["zones"])
        self._pause_s = cloud_size.pause_s(lease["zones"], lease["lease_s"])
        self.round_trip_s = age_now() - sent_at
        if lease.get("relay") != "observer":  # only voters compare their clocks
            self._note_time(lease["time_us"] / 1e6)
        state = lease["state"]
        if state is None:
            return None
        position = (state["epoch"], state["revision"])
        self.cluster_id = state.get("cluster_id")
        for listener in self._on_position:
            listener(position, age_now() - sent_at + state["staleness_s"])
        return position

    def _note_level(self, lease: Lease) -> None:
        """Record the feature level in a heartbeat's response. Raises RegistryAway if it is too low."""
        level = lease.get("level", 1)
        if "relay" in lease:
            level = max(level, self.level)  # a relay may lag
        if level < FEATURE_LEVEL_MIN:
            self._level_problem = (
                f"the registry is at feature level {level}, and this gateway needs level {FEATURE_LEVEL_MIN}: run "
                "`raftreg level raise` there. Until then, this zone queues its writes"
            )
            self._has_lease = False  # only the leader can report the raise
            self._is_known = True  # so that no registration precedes each heartbeat
            raise RegistryAway(self._level_problem)
        self.level = level
        self._level_problem = None
        self._level_known.set()

    def _note_time(self, time_s: float) -> None:
        """Record the registry's time, unless it lies beyond this gateway's certificate.

        At such a time the gateway would refuse the registry's certificates, and so could never learn a better one.
        """
        if self._holder is None or time_s < self._holder.expiry_times()[0]:
            known_time.note_registry_time(time_s)

    def _record_heartbeat_result(self, error: str | None, position: Position | None = None) -> None:
        was_up = self.up
        self._failures = 0 if error is None else self._failures + 1
        self.problem.set(error)
        # Register again after every failure on a link that is down: the registry may have been restored meanwhile.
        self._registered = self._registered and self.up
        if was_up != self.up:
            if self.up:
                logger.info("uplink is up", extra=STATE_CHANGE)
            else:
                logger.warning("uplink is down: %s", error, extra=STATE_CHANGE)
            for listener in self._on_link_change:
                listener(self.up)
            if self.up:
                for on_return in self._on_return:
                    on_return(position)
        elif not self.up:
            logger.warning("uplink is still down: %s", error)

    async def position(self) -> Position | None:
        """Send a heartbeat to the registry's leader, and return a lower bound of its position; None if not known
        yet.
        """
        with translated_errors():
            return await self._heartbeat()

    async def prepare_connections(self, count: int) -> None:
        """Open `count` connections to the leader for later requests, by as many health checks without retries.

        Does nothing in a large cloud, whose zones may all return at once.
        """

        async def check_health() -> None:
            attempt = Attempt("GET", "/healthcheck", None, None, dict(self._client.headers))
            with suppress(errors.RegistryError):
                await self._client.once(attempt, self._client.endpoints.leading(), self._limits.uplink_attempt_s)

        if not self._slack_s:
            await asyncio.gather(*(check_health() for _ in range(count)))

    async def open_session(self, handshake: Handshake) -> HandshakeAnswer:
        """Send the session handshake to the registry, and return its response."""
        if self._holder is not None and (own := self._holder.revocation("gateway", self._config.gateway, 0)):
            # Offered later, the revocation of an earlier certificate would fence the session of the present one.
            await self.offer_revocations(RevocationList([own]))
        with self._request():
            return cast("HandshakeAnswer", await self._client.open_session(**handshake))

    async def directory(self, known: str | None) -> Directory:
        """Fetch the zones with their gateways' endpoints, and the list's digest. The list is None if its digest is
        `known`.
        """
        if self._slack_s and not self.up:
            raise RegistryAway("the uplink is down, and in a large cloud the zone list is fetched only while it is up")
        await self.wait_for_level()
        with self._request():
            return await self._client.directory(known)

    async def revocations(self, known: RevocationList, *, spare_leader: bool = False) -> list[RevocationNews]:
        """Compare the `known` certificate revocations with several peers, and return the news of each that responds.

        One peer is not enough, because a compromised peer would omit its own revocation.
        """
        await self._stagger_start()
        deadline_s = self._limits.uplink_deadline_s + self._slack_s
        return await self._client.poll_revocations(known, deadline_s, spare_leader=spare_leader)

    async def offer_revocations(self, known: RevocationList) -> dict[Revocation, str]:
        """Send the registry the `known` revocations that it lacks, as after a restore. Return those it refused, with
        reasons.
        """
        refused = {}
        with self._request():
            for revocation in await self._client.lacking_revocations(known):
                try:
                    await self._client.revoke(revocation)
                except errors.RegistryError as error:
                    if isinstance(error, errors.Indefinite | errors.NotLeader | errors.NoQuorum):
                        raise
                    refused[revocation] = error.message
                else:
                    logger.warning(
                        "restored a certificate revocation that the registry had lost: %s",
                        revocation,
                        extra=STATE_CHANGE,
                    )
                    if revocation.name == self._config.gateway:
                        self._registered = False
        return refused

    async def bootstrap(self, on_failure: OnFailure | None = None) -> AsyncIterator[BootstrapChunk]:
        """Yield all images of the configured tenants from the registry, in chunks."""
        with self._request():
            async for chunk in self._client.bootstrap(wanted=self._wanted, on_failure=on_failure):
                images = cast("list[Image]", chunk["images"])
                if self.restricted:
                    images = [image for image in images if not self._is_forbidden(image)]
                page: BootstrapChunk = {"images": images, "start": parse_position(chunk["start"])}
                if "total" in chunk:  # only if the registry doesn't filter
                    page["total"] = chunk["total"]
                yield page

    def feed_progress(self) -> object:
        """Return a value that changes while the changefeed receives data."""
        return self._client.feed_progress

    def set_feed_filter(self, learnt: frozenset[str] | None) -> None:
        """Set the filter of the next changefeed to the images of the projects loaded on demand (`learnt`), this zone's
        images, and the images that every zone needs.

        None selects all images.
        """
        zone = None if learnt is None else self._config.zone
        self._wanted = replace(self._wanted, tenants=learnt or frozenset(), zone=zone)

    @property
    def restricted(self) -> RestrictedZone | None:
        """The rights by which this zone filters the registry's images, or None if it is unrestricted."""
        return self._wanted.restricted

    def restrict(self, restricted: RestrictedZone | None) -> None:
        """Filter the registry's images by this zone's rights from now on. A restored registry may have lost them."""
        self._wanted = replace(self._wanted, restricted=restricted)

    def _is_forbidden(self, image: Any) -> bool:
        return self.restricted is not None and registry_images.is_valid(image) and not self.restricted.may_read(image)

    def shows(self, image: Access) -> bool:
        """Return whether the changefeed includes the image, as it does for the zone's tenants and for replicas in this
        zone.
        """
        is_new_here = self._wanted.zone is not None and "home_zone" not in image
        return is_new_here or self._wanted.shows(image)

    async def changes(
        self, position: Position, widened_from: frozenset[str] | None = None, *, brief: bool = False
    ) -> AsyncGenerator[FeedMessage, None]:
        """Yield the changefeed's messages after `position`. Raises FeedGone if a resync is needed.

        If `widened_from` gives an earlier, smaller tenant set, the added tenants' images come first as "image"
        messages, followed by "filled". With `brief`, markers replace this gateway's own changes.
        """
        known = None if widened_from is None else FeedFilter(tenants=widened_from)
        after = str(wire.Cursor(*position))
        await self._stagger_start()
        # In a large cloud, the start of each zone would otherwise send several messages to every other.
        wanted = replace(self._wanted, quiet=True) if self._slack_s else self._wanted
        every_s = 1.0 if self._slack_s else 0.5
        feed = self._client.changes(after, wanted=wanted, widened_from=known, heartbeat_s=every_s, brief=brief)
        with self._request():
            async for message in feed:
                if _retires(message, self._config.zone):
                    # The next changes take this zone's locations from its images, and would make garbage of its data.
                    self._report_retired()
                    raise errors.GatewayRetired(f"zone {self._config.zone} is retired")
                if message.get("kind") == "revocation":
                    self._report_revocation(message)
                position = parse_position(message["cursor"])
                if self._wanted.restricted and self._is_forbidden(message.get("image")):
                    if message["type"] == "change":
                        yield cast("FeedMessage", {"type": "gone", "uuid": message.get("uuid"), "position": position})
                    continue
                yield cast("FeedMessage", message | {"position": position})


def _describe_failed_heartbeat(error: Exception) -> str:
    """Describe a heartbeat's failure for the status, without wording that suggests an uncertain write by a tenant."""
    if isinstance(error.__cause__, errors.OutcomeUnknown):
        return f"no response to a heartbeat: {error.__cause__.message.removesuffix('; it may have been applied')}"
    return str(error) or "the heartbeat timed out"


def _retires(message: Mapping[str, Any], name: str) -> bool:
    zone = message.get("zone") if message.get("kind") == "zone" else None
    return isinstance(zone, dict) and zone.get("zone") == name and "retired" in zone
