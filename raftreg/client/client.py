"""The client of the registry API. It chooses endpoints, fails over, and retries requests that are safe to repeat.

Endpoints are voters and observers. Writes and linearizable reads go to the leader. Other reads, bootstraps and the
changefeed go to the nearest endpoint that answers.

Writes get an idempotency key if the caller gives none, so they are safe to repeat (`raftreg.client.requests`).
The module is long because it has one short method for each route.

    async with Client(["https://a:4711", "https://b:4711"], ssl=client_ssl_context(ca, cert, key)) as registry:
        image = await registry.create_image(attributes={"name": "cirros"})
        async for message in registry.changes("1.0"):
            ...

All methods raise errors of `raftreg.errors`. `error.definite` is true if the request was surely not applied.
"""

from __future__ import annotations

import asyncio
import ssl as tls
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NotRequired, TypedDict, cast
from urllib.parse import quote

import msgspec

from raftreg import aliases, errors
from raftreg.client.endpoints import Endpoint
from raftreg.client.feed import FeedRequests
from raftreg.client.relays import Directory, directory_of, relayed
from raftreg.client.requests import Attempt, Document, new_key, query_of
from raftreg.config import TlsFiles
from raftreg.credentials import certificates
from raftreg.credentials.revocations import Revocation
from raftreg.moved import deprecated
from raftreg.protocol import wire
from raftreg.protocol.feed_filter import FeedFilter
from raftreg.protocol.zone_report import ZoneReport
from raftreg.state.commands import REVOCATIONS_MAX
from raftreg.state.schema import (
    Act,
    Block,
    BlockGranted,
    BlocksSealed,
    Capability,
    CertificatesRevoked,
    DataOwner,
    DeletionStatus,
    Image,
    ImageRemoved,
    Metadef,
    MetadefSet,
    Project,
    Result,
    RetirementReport,
    Rule,
    RuleSet,
    RulesReport,
    Session,
    SessionOpened,
    UnfinishedImport,
    Zone,
)

__all__ = ["Client", "Document", "FeedFilter", "Ref", "client_ssl_context", "new_key"]

# Of one request: few enough to delay other writes by some milliseconds only, and room for the largest image.
_IMPORTS_MAX, _IMPORTS_BYTES_MAX = 256, 640 * 1024

Ref = int | str | Mapping[str, int | str]
"""Names an image by number, by UUID, or by {"number", "uuid"}, which must belong to the same image."""


class History(TypedDict):
    """The acts on an image, oldest first. `is_kept`: whether they outlast the changefeed at this feature level."""

    number: int
    uuid: str
    is_kept: bool
    acts: list[Act]


class ImagePage(TypedDict):
    """`next` is the `marker` of the next page, or None at the end."""

    images: list[Image]
    next: int | None


class ProjectPage(TypedDict):
    """`next` is the `after` of the next page, or None at the end."""

    projects: list[Project]
    next: str | None


class BlockPage(TypedDict):
    """`next` is the `after` of the next page, or None at the end."""

    blocks: list[Block]
    next: int | None


class AppliedState(TypedDict):
    """The state of the peer that answered."""

    epoch: int
    revision: int
    staleness_s: float


class Lease(TypedDict):
    """A zone's lease. `level` is the feature level in force; `state` is None if the peer's staleness is unknown.

    `zones` is how many are registered; older releases, which relay nothing, leave it out. `relay` is "follower" or
    "observer" if the leader did not answer itself.
    """

    zone: str
    gateway: str
    live: bool
    lease_s: float
    level: int
    state: AppliedState | None
    zones: NotRequired[int]
    relay: NotRequired[str]


def client_ssl_context(ca: Path | str, cert: Path | str, key: Path | str) -> tls.SSLContext:
    """Return the TLS context for `Client` from PEM files. It accepts any peer of the cluster, at any address."""
    return certificates.api_client_context(TlsFiles(Path(ca), Path(cert), Path(key)))


class Client(FeedRequests):
    """The client of one registry. Use one per process, in one event loop. Options are those of `Requests`."""

    # -- images ---------------------------------------------------------------------------------------------------

    async def create_image(self, *, key: str | None = None, **fields: Any) -> Image:
        """Create an image from `uuid`, `attributes`, `properties`, `tags`, `home_zone`, `number` and `locations`."""
        return _written(await self.request("POST", "images", body=fields, key=key or new_key()))

    async def get_image(
        self, ref: Ref, *, consistency: str = "linearizable", max_staleness: float | None = None
    ) -> Image:
        """Return an image. `max_staleness`, in seconds, is for "bounded". Raises ImageNotFound, ImageDeleted."""
        path, params = _image(ref)
        asked = {**params, "consistency": consistency, "max_staleness": max_staleness}
        answer = await self.request("GET", path, params=asked)
        image: Image = answer["image"]
        return image

    async def image_history(self, ref: Ref) -> History:
        """Return who did what to an image, also to a deleted one. Raises ImageNotFound."""
        path, params = _image(ref)
        acts: list[Act] = []
        after: int | None = 0
        while after is not None:
            page = await self.request("GET", f"{path}/history", params={**params, "after": after})
            acts += page["acts"]
            after = page["next"]
        return {"number": page["number"], "uuid": page["uuid"], "is_kept": page["is_kept"], "acts": acts}

    async def list_images(self, **parameters: Any) -> ImagePage:
        """Return a page of images. `parameters` are those of GET images; pass `next` as `marker` for the next page."""
        return cast(ImagePage, await self.request("GET", "images", params=parameters))

    async def update_image(
        self,
        ref: Ref,
        set: Mapping[str, Any] | None = None,
        *,
        unset: Sequence[str] = (),
        base_version: int | None = None,
        key: str | None = None,
        **more: Any,
    ) -> Image:
        """Change attributes, such as "name", "properties.os_distro" or "tags".

        Raises Conflict if one of them has changed since `base_version`.
        """
        path, params = _image(ref)
        body = {"set": dict(set or {}), "unset": list(unset), **more}
        if base_version is not None:
            body["base_version"] = base_version
        return _written(await self.request("PATCH", path, params=params, body=body, key=key or new_key()))

    async def delete_image(
        self, ref: Ref, *, base_version: int | None = None, force: bool = False, key: str | None = None
    ) -> ImageRemoved:
        """Delete an image. Its number and UUID are never used again."""
        path, params = _image(ref)
        headers = {} if base_version is None else {"If-Match": str(base_version)}
        if force:
            params["force"] = "true"
        answer = await self.request("DELETE", path, params=params, headers=headers, key=key or new_key())
        return cast(ImageRemoved, answer)

    async def deletion_statuses(self, images: Sequence[Mapping[str, Any]]) -> list[DeletionStatus]:
        """Return for each image, named by both number and UUID, whether it exists or was deleted."""
        answer = await self.request("POST", "images/fates", body={"images": list(images)}, safe=True)
        statuses: list[DeletionStatus] = answer["fates"]
        return statuses

    async def fates(self, images: Sequence[Mapping[str, Any]]) -> list[DeletionStatus]:
        """The former name of `deletion_statuses`."""
        deprecated("Client.fates", "Client.deletion_statuses")
        return await self.deletion_statuses(images)

    async def images_with_data(self, keys: Sequence[str]) -> list[DataOwner | None]:
        """Return for each data key the image that has data under it."""
        answer = await self.request("POST", "images/by-data", body={"keys": list(keys)}, safe=True)
        images: list[DataOwner | None] = answer["images"]
        return images

    async def confirm_deletions(self, zone: str, numbers: Sequence[int]) -> int:
        """Confirm that the zone has removed the data of these deleted images. Returns for how many this was new."""
        path = _path("zones", zone, "deletions")
        answer = await self.request("POST", path, body={"numbers": list(numbers)}, safe=True)
        return int(answer["confirmed"])

    async def allocate_ids(self, count: int = 1, *, key: str | None = None) -> tuple[int, int]:
        """Issue image numbers to the caller only; return the first and the last."""
        ok = await self.request("POST", "ids", body={"count": count}, key=key or new_key())
        return ok["first"], ok["last"]

    async def batch(
        self, operations: Sequence[Mapping[str, Any]], *, atomic: bool = False, key: str | None = None
    ) -> list[Result]:
        """Apply several operations; return a result for each. An atomic batch raises AtomicRefused if one is refused.

        Without `atomic`, a batch is repeated only if all its operations have a `key`.
        """
        body = {"operations": list(operations), "atomic": atomic}
        safe = atomic or all("key" in operation for operation in operations)
        answer = await self.request("POST", "batch", body=body, key=(key or new_key()) if atomic else None, safe=safe)
        results: list[Result] = answer["results"]
        return results

    async def import_batch(
        self, zone: str, operations: Sequence[Mapping[str, Any]], *, dry_run: bool = False
    ) -> list[Result]:
        """Apply any number of `import_image`, `withdraw_import` and `finish_import` for a zone; return a result for
        each. All can be repeated. Raises LevelNotInForce."""
        if not operations:
            return []
        body = {"operations": list(operations), "dry_run": dry_run}
        try:
            if len(operations) > _IMPORTS_MAX or len(wire.pack(body)) > _IMPORTS_BYTES_MAX:
                raise errors.TooLarge(f"the record is larger than {_IMPORTS_BYTES_MAX} bytes; remove properties")
            answer = await self.request("POST", _path("zones", zone, "imports"), body=body, safe=True)
        except (errors.TooLarge, UnicodeEncodeError, OverflowError) as error:
            if len(operations) == 1:
                return [{"error": {"code": "invalid", "message": str(error)}}]
            halves = operations[: len(operations) // 2], operations[len(operations) // 2 :]
            return [result for half in halves for result in await self.import_batch(zone, half, dry_run=dry_run)]
        results: list[Result] = answer["results"]
        return results

    async def unfinished_imports(self, zone: str, after: str | None = None) -> AsyncIterator[UnfinishedImport]:
        """Yield the images whose import the zone has neither finished nor withdrawn, by UUID."""
        params = {"limit": _IMPORTS_MAX, "after": after}
        while True:
            page = await self.request("GET", _path("zones", zone, "imports"), params=params)
            for one in page["imports"]:
                yield one
            if page["next"] is None:
                return
            params["after"] = page["next"]

    # -- zones, gateways, sessions --------------------------------------------------------------------------------

    async def zones(self, *, consistency: str = "linearizable", max_staleness: float | None = None) -> dict[str, Zone]:
        """Return all registered zones by name."""
        return await self._all("zones", {"consistency": consistency, "max_staleness": max_staleness})

    async def directory(self, known: str | None = None) -> Directory:
        """Return the gateways of all zones and whether these are retired, unless `known` is still their digest."""
        try:
            return directory_of(await self.request("GET", "directory", params={"known": known}))
        except errors.NotFound:  # a registry of an older release
            return Directory(None, await self.zones())

    async def zone(self, zone: str) -> Zone:
        """Return a registered zone. Raises NotFound."""
        answer = await self.request("GET", _path("zones", zone))
        found: Zone = answer["zone"]
        return found

    async def retire_zone(self, zone: str, new_home: str, *, force: bool = False) -> Zone:
        """Take one step of a zone's retirement and return the zone. Repeat it until `retired.next_number` is None.

        The first step only ends the zone, and changes no image. Raises ZoneLive unless `force`, NotFound, ZoneRetired,
        LevelNotInForce. For operators.
        """
        body = {"new_home": new_home, "force": force}
        found: Zone = (await self.request("POST", _path("zones", zone, "retirement"), body=body, safe=True))["zone"]
        return found

    async def retirement_report(self, zone: str, new_home: str, first: int = 1) -> RetirementReport:
        """Return what retiring a zone does to a part of the images, from number `first` on. For operators."""
        params = {"new_home": new_home, "first": first}
        return cast("RetirementReport", await self.request("GET", _path("zones", zone, "retirement"), params=params))

    async def register_zone(
        self,
        zone: str,
        *,
        endpoint: str | None = None,
        capabilities: Mapping[str, Capability] | None = None,
        key: str | None = None,
    ) -> Zone:
        """Register a zone, or change the values that are not None."""
        body = {"endpoint": endpoint, "capabilities": capabilities}
        replaces_nothing = endpoint is None and capabilities is None
        answer = await self.request("PUT", _path("zones", zone), body=body, key=key, safe=replaces_nothing or None)
        found: Zone = answer["zone"]
        return found

    async def register_gateway(self, zone: str, gateway: str, endpoint: str) -> Zone:
        """Register a gateway with the URL at which the gateways of other zones reach it.

        This has no idempotency key: a gateway registers only itself, and must be able to while keys are refused,
        because its clock is wrong or the registry remembers too many.
        """
        path = _path("zones", zone, "gateways", gateway)
        answer = await self.request("PUT", path, body={"endpoint": endpoint}, safe=True)
        found: Zone = answer["zone"]
        return found

    async def heartbeat(
        self,
        zone: str,
        gateway: str,
        *,
        level: int = 1,
        deadline_s: float | None = None,
        report: ZoneReport | None = None,
        is_regular: bool = False,
        relay: bool = False,
    ) -> Lease:
        """Renew the zone's lease. `level` is the highest feature level that the gateway supports.

        Heartbeats with `is_regular` share a WebSocket, which stays open. With `relay`, a follower or observer answers
        if one can. Raises GatewayTooOld if the level in force is higher.
        """
        body, answered = {"gateway": gateway, "level": level}, dict[str, str]()
        fields, path = msgspec.to_builtins(report), _path("zones", zone, "heartbeat")
        if relay:
            began, deadline_s = time.monotonic(), self._deadline_s if deadline_s is None else deadline_s
            attempt = Attempt(
                "POST", f"{wire.PREFIX}/{path}", query_of({**(fields or {}), "relay": True}),
                wire.pack(body), {**self.headers, "Content-Type": wire.MSGPACK}, answered,
                wire.pack(body | {"report": fields, "relay": True}) if is_regular else None,
            )  # fmt: skip
            if (lease := await relayed(self, attempt, deadline_s)) is not None:
                return cast(Lease, lease | {"state": _state(answered)})
            if (deadline_s := deadline_s - (time.monotonic() - began)) <= 0:
                raise errors.Unreachable("no answer in time")
        document = await self.request(
            "POST", path, params=fields, body=body, safe=True, deadline_s=deadline_s,
            answered=answered, message=wire.pack(body | {"report": fields}) if is_regular else None,
        )  # fmt: skip
        return cast(Lease, document | {"state": _state(answered)})

    async def projects(self, *, after: str | None = None, limit: int | None = None) -> ProjectPage:
        """Return a page of projects that own images or have a quota."""
        return cast(ProjectPage, await self.request("GET", "projects", params={"after": after, "limit": limit}))

    async def project(self, project: str) -> Project:
        """Return what a project owns, and its quota."""
        answer = await self.request("GET", _path("projects", project))
        found: Project = answer["project"]
        return found

    async def set_quota(
        self, project: str, *, images_max: int | None = None, bytes_max: int | None = None, key: str | None = None
    ) -> Project:
        """Replace a project's quota; None: no limit. For operators."""
        body = {"images_max": images_max, "bytes_max": bytes_max}
        answer = await self.request("PUT", _path("projects", project), body=body, key=key)
        found: Project = answer["project"]
        return found

    async def rules(self) -> RulesReport:
        """Return the replication rules, each with the sums of its images."""
        return cast(RulesReport, await self.request("GET", "rules"))

    async def set_rule(self, name: str, rule: Rule | None, *, key: str | None = None) -> RuleSet:
        """Replace a replication rule, or delete it with None. For operators."""
        method, body = ("DELETE", None) if rule is None else ("PUT", {"rule": rule})
        return cast(RuleSet, await self.request(method, _path("rules", name), body=body, key=key or new_key()))

    async def missing_copies(self, rule: str) -> AsyncIterator[Image]:
        """Yield the images that lack a copy of this rule, those that have waited longest first. Raises NotFound."""
        after = None
        while True:
            page = await self.request("GET", f"{_path('rules', rule)}/missing", params={"after": after})
            for image in page["images"]:
                yield image
            if (after := page["next"]) is None:
                return

    async def metadefs(self) -> dict[str, Metadef]:
        """Return all namespaces of metadata definitions by name."""
        return await self._all("metadefs", {})

    async def metadef(self, namespace: str) -> Metadef:
        """Return a namespace of metadata definitions. Raises NotFound."""
        answer = await self.request("GET", _path("metadefs", namespace))
        found: Metadef = answer["metadef"]
        return found

    async def set_metadef(
        self,
        namespace: str,
        definition: Mapping[str, Any] | None,
        *,
        base_revision: int | None = None,
        key: str | None = None,
    ) -> MetadefSet:
        """Replace a namespace of metadata definitions, or delete it with None.

        Raises Conflict if its last change is not `base_revision`, if that is given; 0 is for a new namespace.
        """
        path, key = _path("metadefs", namespace), key or new_key()
        if definition is None:
            params = {"base_revision": base_revision}
            return cast(MetadefSet, await self.request("DELETE", path, params=params, key=key))
        body = {"definition": definition, "base_revision": base_revision}
        return cast(MetadefSet, await self.request("PUT", path, body=body, key=key))

    async def open_session(
        self,
        *,
        gateway: str,
        zone: str,
        session: str,
        highest_sequence: int,
        acked_sequence: int,
        acked_hash: bytes,
        epoch: int = 0,
        epoch_began: int = 0,
        highest_number: int = 0,
    ) -> SessionOpened:
        """Open a session, or return how far a known one got.

        `epoch` and `epoch_began` are those of the last answer, 0 before the first one. `highest_number` is the highest
        image number that the gateway knows.
        """
        body = {
            "gateway": gateway,
            "zone": zone,
            "session": session,
            "highest_sequence": highest_sequence,
            "acked_sequence": acked_sequence,
            "acked_hash": acked_hash,
            "epoch": epoch,
            "epoch_began": epoch_began,
            "highest_number": highest_number,
        }
        return cast(SessionOpened, await self.request("POST", "sessions", body=body, safe=True))

    async def sessions(self) -> dict[str, Session]:
        """Return all sessions by UUID, fenced ones included. For operators."""
        return await self._all("sessions", {})

    async def _all(self, name: str, params: Document) -> dict[str, Any]:
        """Return the rows of all pages."""
        found: dict[str, Any] = {}
        after: str | None = None
        while True:
            page = await self.request("GET", name, params={**params, "after": after})
            found |= page[name]
            after = page["next"]
            if after is None:
                return found

    async def session(self, session: str) -> Session:
        """Return a session. Raises NotFound. For operators."""
        answer = await self.request("GET", _path("sessions", session))
        found: Session = answer["session"]
        return found

    async def list_blocks(
        self, *, gateway: str | None = None, after: int | None = None, limit: int | None = None
    ) -> BlockPage:
        """Return a page of ID blocks; with `gateway` it may be short before the end. For operators."""
        params = {"gateway": gateway, "after": after, "limit": limit}
        return cast(BlockPage, await self.request("GET", "blocks", params=params))

    async def seal_blocks(self, gateway: str, session: str | None = None, *, key: str | None = None) -> BlocksSealed:
        """Seal the live blocks of a gateway's session, by default the one in force."""
        body = {"gateway": gateway, "session": session}
        return cast(BlocksSealed, await self.request("POST", "blocks/seal", body=body, key=key or new_key()))

    async def grant_block(
        self, *, gateway: str, session: str, size: int, token: int, key: str | None = None
    ) -> BlockGranted:
        """Grant an ID block to a session of a gateway."""
        body = {"gateway": gateway, "session": session, "size": size, "token": token}
        return cast(BlockGranted, await self.request("POST", "blocks", body=body, key=key or new_key()))

    async def session_operations(
        self,
        session: str,
        operations: Sequence[Mapping[str, Any]],
        *,
        gateway: str | None = None,
        deadline_s: float | None = None,
    ) -> list[Result]:
        """Apply operations {"sequence", "previous_hash", "payload"} in order; return a result for each.

        This is safe to repeat, since each sequence number is applied once.
        """
        body: Document = {"operations": list(operations)}
        if gateway is not None:
            body["gateway"] = gateway
        path = _path("sessions", session, "operations")
        answer = await self.request("POST", path, body=body, safe=True, deadline_s=deadline_s)
        results: list[Result] = answer["results"]
        return results

    # -- state of the registry ------------------------------------------------------------------------------------

    async def status(self) -> Document:
        """Return what one peer knows about the cluster and itself."""
        return aliases.complete_status(await self.request("GET", "status"))

    async def peer_status(
        self, deadline_s: float = 2.0, *, also: Sequence[str] = ()
    ) -> dict[str, Document | errors.RegistryError]:
        """Return the status of every endpoint by URL, or its error. `also` are further URLs to ask."""
        answers = await self.each("GET", "status", deadline_s=deadline_s, also=also)
        return {url: aliases.complete_status(one) if isinstance(one, dict) else one for url, one in answers.items()}

    async def each(
        self,
        method: str,
        path: str,
        *,
        params: Mapping[str, Any] | None = None,
        body: Document | None = None,
        deadline_s: float = 2.0,
        also: Sequence[str] = (),
    ) -> dict[str, Document | errors.RegistryError]:
        """Send one request to all endpoints at once, without retries; return answers or errors by URL.

        An endpoint that is no voter's and does not answer is left out: it may be that of a removed peer.
        """

        async def ask(endpoint: Endpoint) -> Document | errors.RegistryError:
            data = None if body is None else wire.encode(body, as_msgpack=True)
            kind = {} if body is None else {"Content-Type": wire.MSGPACK}
            headers = {**self.headers, **kind}
            attempt = Attempt(method, f"{wire.PREFIX}/{path}", query_of(params), data, headers, is_single=True)
            try:
                return await self.once(attempt, endpoint, deadline_s)
            except errors.RegistryError as error:
                return error

        answers: dict[str, Document | errors.RegistryError] = {}
        more = [Endpoint(url) for url in also]
        # An answer may name voters that are new, and others that are none any more.
        while new := [endpoint for endpoint in (*self.endpoints, *more) if endpoint.url not in answers]:
            found = await asyncio.gather(*(ask(endpoint) for endpoint in new))
            answers |= {endpoint.url: answer for endpoint, answer in zip(new, found, strict=True)}
        expected = [*self.endpoints.voters(), *more]
        asked = [*self.endpoints, *more]
        silent = [one for one in asked if isinstance(answers[one.url], errors.Indefinite)]
        # A peer may have several URLs: the first that answers counts, or the one that the registry named last.
        chosen = {one.name or one.url: one for one in (*silent, *(one for one in asked[::-1] if one not in silent))}
        return {
            one.url: answers[one.url]
            for one in asked
            if one in chosen.values() and (one in expected or one not in silent)
        }

    async def compact(
        self,
        *,
        floor: int | None = None,
        age_s: int | None = None,
        progress: Callable[[int, int], None] = lambda _floor, _most: None,
    ) -> int:
        """Remove changes below revision `floor`, or older than `age_s`; return the new floor. For operators.

        `progress` is called with the floor reached so far, and the highest possible one.
        """
        while True:
            # One request does as much as its deadline permits; the next one continues.
            ok = await self.request("POST", "compact", body={"floor": floor, "age_s": age_s}, safe=True)
            progress(ok["floor"], floor or ok["revision"])
            if not ok["more"]:
                return int(ok["floor"])

    async def raise_level(self, to: int | None = None) -> int:
        """Raise the feature level, by default to the highest that voters support; return the level in force.

        Raises LevelHeldBack if a member does not support it. For operators.
        """
        while True:
            # One request does as much as its deadline permits; the next one continues.
            ok = await self.request("POST", "level/raise", body={"level": to}, safe=True)
            if not ok["more"]:
                return int(ok["level"])

    async def renewed_certificate(self) -> bytes:
        """Return a renewal of this client's certificate, for `raftreg.credentials.holder.Holder.renew`."""
        return str((await self.request("POST", "renewal", safe=True)).get("certificate")).encode()

    async def revoke(self, revocation: Revocation) -> CertificatesRevoked:
        """Have certificates refused from now on, and fence the session of their gateway."""
        answer = await self.request("POST", "revocations", body=msgspec.structs.asdict(revocation), key=new_key())
        return cast(CertificatesRevoked, answer)

    async def revocations(self) -> list[Revocation]:
        """Return the latest revocation of each role and name."""
        return msgspec.convert((await self.request("GET", "revocations"))["revocations"], list[Revocation])

    async def revocations_of_all(self, deadline_s: float, *, spare_leader: bool = False) -> list[Revocation] | None:
        """Return the revocations that any endpoint has, also without a majority; None if none answers.

        A stolen peer can name other voters, or take their names. So the configured endpoints are always asked, and no
        answer changes which others count. With `spare_leader`, two other configured endpoints with a current state
        answer in the leader's place: one of them is not the stolen one.
        """
        urls = dict.fromkeys([*self._configured, *(endpoint.url for endpoint in self.endpoints)])
        lists: list[list[Revocation]] = []
        current: set[str] = set()

        async def ask(url: str) -> None:
            stale = [("consistency", "stale")]
            attempt = Attempt("GET", f"{wire.PREFIX}/revocations", stale, None, dict(self.headers), is_single=True)
            answer = await self.once(attempt, Endpoint(url), deadline_s)
            lists.append(msgspec.convert(answer["revocations"][:REVOCATIONS_MAX], list[Revocation]))
            if url in self._configured and float(attempt.answered[wire.HEADER_STALENESS]) <= deadline_s:
                current.add(attempt.answered[wire.HEADER_PEER])

        leader = self.endpoints.leader if spare_leader else None
        spared = [one.url for one in self.endpoints if leader is not None and one.name == leader]
        await asyncio.gather(*(ask(url) for url in urls if url not in spared), return_exceptions=True)
        if len(current) < 2:
            await asyncio.gather(*map(ask, spared), return_exceptions=True)
        return list({one for found in lists for one in found}) if lists else None

    async def voters(self) -> dict[str, Document]:
        """Return the voters and learners by name: {"votes", "raft", "api", "connected", "behind"}."""
        found: dict[str, Document] = (await self.request("GET", "voters", near=False))["voters"]
        return found

    async def removed_voters(self) -> list[str]:
        """Return the names of peers that were removed."""
        names: list[str] = (await self.request("GET", "voters", near=False))["removed"]
        return names

    async def add_voter(self, name: str, raft: str, api: str) -> int:
        """Add a peer that gets the log and doesn't vote yet; return its incarnation. For operators."""
        body = {"name": name, "raft": raft, "api": api}
        answer = await self.request("POST", "voters", body=body, key=new_key())
        return int(answer["incarnation"])

    async def promote_voter(self, name: str) -> None:
        """Make such a peer a voter. Raises Unavailable until it has caught up. For operators."""
        await self.request("POST", f"{_path('voters', name)}/promote", key=new_key())

    async def move_voter(self, name: str, raft: str, api: str) -> None:
        """Change the addresses of a voter. For operators."""
        await self.request("PATCH", _path("voters", name), body={"raft": raft, "api": api}, key=new_key())

    async def remove_voter(self, name: str) -> None:
        """Remove a voter or learner. Raises Conflict if the others would have no quorum. For operators."""
        await self.request("DELETE", _path("voters", name), key=new_key())

    async def transfer_leadership(self, to: str | None = None) -> Document:
        """Transfer leadership to a voter, by default the one with the longest log; return {"from", "to", "took_s"}.

        For operators.
        """
        return await self.request("POST", "leader/transfer", body={"to": to})


def _written(ok: Document) -> Image:
    """Return the image after a write. The answer to a retry has none if the image was deleted since."""
    image: Image | None = ok["image"]
    if image is None:
        raise errors.ImageDeleted(
            f"the write was applied, but image {ok['number']} was deleted since",
            **{name: ok[name] for name in ("number", "uuid", "version", "revision")},
        )
    return image


def _path(*parts: int | str) -> str:
    """Return the path of these names, quoted. Raises BadRequest for names that would change the path."""
    for part in parts:
        if part in ("", ".", ".."):
            raise errors.BadRequest(f"{part!r} is not a valid name")
    return "/".join(quote(str(part), safe="") for part in parts)


def _state(answered: Mapping[str, str]) -> AppliedState | None:
    """Return the state that an answer is from, by its headers."""
    staleness = answered.get(wire.HEADER_STALENESS)
    if staleness is None:
        return None
    epoch, revision = int(answered[wire.HEADER_EPOCH]), int(answered[wire.HEADER_REVISION])
    # The header is rounded to milliseconds. The staleness may be too high, but not too low.
    return {"epoch": epoch, "revision": revision, "staleness_s": float(staleness) + 0.0005}


def _image(ref: Ref) -> tuple[str, dict[str, Any]]:
    """Return the path and the parameters that name an image."""
    if not isinstance(ref, Mapping):
        return _path("images", ref), {}
    names = {kind: ref[kind] for kind in ("number", "uuid") if ref.get(kind) is not None}
    if not names:
        raise errors.BadRequest("name an image by number, uuid or both")
    first = next(iter(names.values()))
    return _path("images", first), names
