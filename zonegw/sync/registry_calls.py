"""The gateway's plain requests to the registry, which neither depend on the state of the uplink nor change it."""

from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Literal, cast

from raftreg import errors
from raftreg.client.arguments import ImageIds, OfferedCopy, PendingWrite
from raftreg.client.client import Client
from raftreg.client.definitions import Definition
from raftreg.model.findings import Finding
from raftreg.model.owner_pages import OwnerRange
from raftreg.model.public_images import Holdings
from raftreg.protocol import wire
from raftreg.state.schema import Project
from zonegw.config.gateway import Config
from zonegw.errors import AnswerUnreadable, FeedGone, RegistryAway, RegistryFull, RegistryRefused
from zonegw.records import (
    BlockGrant,
    CopyRef,
    CopyStanding,
    DataOwner,
    DeletionStatus,
    Image,
    ImageReference,
    Location,
    Metadef,
    OperationResult,
    Place,
    Position,
    SessionOperation,
)
from zonegw.sync import copy_records, registry_images

# Refusals of the request itself. After any other error the same request is sent again.
_REFUSALS = (errors.BadRequest, errors.TooLarge, errors.Forbidden, errors.NotFound, errors.Conflict)
_MALFORMED = (errors.BadRequest, errors.TooLarge)


class RegistryCalls:
    """The request methods that `Uplink` inherits. Each may raise RegistryAway or RegistryRefused."""

    def __init__(self, config: Config, client: Client) -> None:
        self._config = config
        self._client = client
        # Why the registry counts as unreachable although it may respond: its feature level is too low, or unknown.
        self._level_problem: str | None = None

    @contextmanager
    def _request(self) -> Iterator[None]:
        """Run requests with `translated_errors`. Raises RegistryAway instead while the feature level forbids them."""
        if self._level_problem is not None:
            raise RegistryAway(self._level_problem)
        with translated_errors():
            yield

    # The registry's state.

    async def confirmed_position(self) -> Position:
        """Fetch the registry's current position (epoch, revision) with a read that a quorum confirms."""
        with self._request():
            async for chunk in self._client.bootstrap(chunk_rows=1):
                return parse_position(chunk["start"])
        raise RegistryAway("the registry did not report its feed position")

    async def check_reachable(self) -> None:
        """Check that the registry serves a linearizable read, and raise RegistryAway or RegistryRefused if it
        doesn't. Its feature level doesn't matter.
        """
        with translated_errors():
            await self._client.request("GET", "zones", params={"limit": 1})

    # The session.

    async def session_operations(self, session: str, operations: list[SessionOperation]) -> list[OperationResult]:
        """Send a batch of session operations to the registry, and return their results in order, without validating
        them. They may have outlines in place of images.
        """
        return await self._send_operations(session, operations, "outline")

    async def repeat_operations(self, session: str, operations: list[SessionOperation]) -> list[OperationResult]:
        """Send applied session operations again, and return their stored results with whole images."""
        return await self._send_operations(session, operations, "whole")

    async def _send_operations(
        self, session: str, operations: list[SessionOperation], images: Literal["outline", "whole"]
    ) -> list[OperationResult]:
        writes = cast("list[PendingWrite]", operations)
        gateway = self._config.gateway
        with self._request():
            try:
                results = await self._client.session_operations(session, writes, gateway=gateway, images=images)
            except (LookupError, TypeError, AttributeError) as error:
                raise AnswerUnreadable(f"the registry's answer has no results: {error!r}") from error
        if not isinstance(results, list):
            raise AnswerUnreadable(f"the registry's answer has no list of results, but {results!r:.60}")
        return cast("list[OperationResult]", results)

    async def grant_block(self, *, gateway: str, session: str, size: int, token: int) -> BlockGrant:
        with self._request():
            block = await self._client.grant_block(gateway=gateway, session=session, size=size, token=token)
            return {"first": block["first"], "last": block["last"], "token": block["token"]}

    # Images and their copies.

    async def deletion_status(self, images: list[ImageReference]) -> list[DeletionStatus]:
        """Fetch the deletion status of each image from the registry, in the order of `images`."""
        with self._request():
            return [status["fate"] for status in await self._client.deletion_statuses(cast("list[ImageIds]", images))]

    async def standings(self, copies: list[CopyRef]) -> list[CopyStanding]:
        """Fetch the registry's status of each of `copies`, in order. The zone uses it to decide whether it may delete
        the copy.
        """
        with self._request():
            results, epoch = await self._client.standings(self._config.zone, copies)
            return [{**standing, "epoch": epoch} for standing in results]

    async def offer_copy(self, image: Image, *, is_deleted: bool) -> None:
        """Register this zone's copy of an image again with a registry that has lost it. All locations must be in this
        zone.
        """
        with self._request():
            zone = self._config.zone
            await self._client.offer_copy(
                zone, cast(OfferedCopy, copy_records.offer(image, zone, is_deleted=is_deleted))
            )

    async def retained_copies(self) -> AsyncIterator[list[Image]]:
        """Yield pages of the deleted images of which this zone retains a copy under a replication rule."""
        with self._request():
            async for images in self._client.kept_copies(self._config.zone):
                yield [cast("Image", image) for image in images if registry_images.is_valid(image)]

    async def project(self, project: str) -> Project:
        """Fetch the project's usage across all zones, and its quota, from the registry."""
        with self._request():
            return await self._client.project(project)

    async def image(self, uuid: str) -> Image | None:
        """Fetch the current version of an image from the registry; None if it doesn't exist or is deleted."""
        with self._request():
            try:
                return cast("Image", await self._client.get_image(uuid))
            except (errors.ImageNotFound, errors.ImageDeleted):
                return None

    async def holders_of_deleted(self, image: ImageReference) -> list[str] | None:
        """Return the zones that have yet to remove a deleted image's data; None if the registry has not deleted it."""
        with self._request(), suppress(errors.ImageNotFound):
            try:
                await self._client.get_image(image["uuid"])
            except errors.ImageDeleted as error:
                if image["number"] in (None, error.details["number"]):
                    return list(error.details["holders"])
        return None

    async def images_with_data(self, keys: list[str]) -> dict[str, DataOwner]:
        """Look up in the registry which image owns each data key. Keys without an image are omitted from the result."""
        with self._request():
            owners = await self._client.images_with_data(keys)
            return {key: image for key, image in zip(keys, owners, strict=True) if image is not None}

    # This zone's reports.

    async def recover_restriction(self, zone: str, projects: list[str]) -> None:
        """Resend a zone's list of projects to a restored registry that has lost it."""
        with self._request():
            await self._client.recover_restriction(zone, projects)

    async def set_places(
        self, places: Mapping[str, list[str] | None], others: list[str]
    ) -> dict[str, dict[str, Place]]:
        """Report the IDs that identify the storage behind this zone's data stores, so that shared storage can be
        detected.

        Returns these records by zone and data store: for this zone, for zones that share storage with any other zone,
        and for the zones in `others`.
        """
        with self._request():
            return await self._client.set_places(self._config.zone, places, others)

    async def confirm_deletions(self, numbers: list[int]) -> None:
        """Confirm that this zone holds no data of these deleted images."""
        with self._request():
            await self._client.confirm_deletions(self._config.zone, numbers)

    async def report_copy_health(
        self,
        problem: str | None,
        owners: list[str],
        kept: list[int],
        verified: dict[str, int],
        covered: OwnerRange | None = None,
    ) -> None:
        """Replace this zone's health report on its copies in the registry. `verified` has the times at which the zone's
        data stores were verified. With `covered`, `owners` are only those in that range.
        """
        with self._request():
            await self._client.set_doubts(
                self._config.zone, {"problem": problem, "owners": owners, "kept": kept}, verified, covered
            )

    async def record_drill(self, backup: str, failure: str | None) -> None:
        """Report the result of a restore drill to the registry: `backup` has booted in this zone, unless `failure` is
        given.
        """
        with self._request():
            await self._client.record_drill(self._config.zone, backup, failure)

    async def report_servers(self, findings: list[Finding], last_run_us: int | None) -> None:
        """Send the findings of this zone's server backup runs, and the time of the last run, to the registry."""
        with self._request():
            await self._client.report_servers(self._config.zone, findings, last_run_us)

    async def set_prefetched(self, uuid: str, location: Location | None) -> None:
        """Register the location of this zone's prefetched copy of an image, or remove it with None.

        Raises RegistryRefused, for example if the image is deleted.
        """
        with self._request():
            await self._client.set_prefetched(self._config.zone, uuid, location)

    async def report_holdings(self, holdings: Holdings) -> None:
        """Replace this zone's report of the base images that it has and lacks."""
        with self._request():
            await self._client.report_holdings(self._config.zone, holdings)

    # Metadata definitions.

    async def metadefs(self) -> list[Metadef]:
        """Fetch all namespaces of metadata definitions from the registry."""
        with self._request():
            return cast("list[Metadef]", [*(await self._client.metadefs()).values()])

    async def metadef(self, namespace: str) -> Metadef | None:
        """Fetch a namespace of metadata definitions from the registry; None if it doesn't exist."""
        with self._request():
            try:
                return cast("Metadef", await self._client.metadef(namespace))
            except errors.NotFound:
                return None

    async def set_metadef(self, namespace: str, definition: dict[str, Any] | None, base_revision: int) -> int:
        """Replace a namespace of metadata definitions in the registry, or delete it with None. Return the new revision.

        Raises RegistryRefused with `conflict` if the namespace's last change is not `base_revision`.
        """
        with self._request():
            content = cast("Definition | None", definition)
            done = await self._client.set_metadef(namespace, content, base_revision=base_revision)
            return done["revision"]


def parse_position(cursor: Any) -> Position:
    parsed = wire.parse_cursor(str(cursor))
    return parsed.epoch, parsed.revision


@contextmanager
def translated_errors() -> Iterator[None]:
    """Translate errors of the registry's client into those of `zonegw.errors`, such as RegistryAway and
    RegistryRefused.
    """
    try:
        yield
    except (errors.Compacted, errors.WrongEpoch) as error:
        raise FeedGone(str(error)) from error
    except (errors.CertificateRevoked, errors.ZoneNotAdded) as error:  # no verdict on the request: it waits
        raise RegistryAway(f"{error.code}: {error.message}") from error
    except _REFUSALS as error:
        malformed = isinstance(error, _MALFORMED)
        raise RegistryRefused(error.code, error.message, malformed=malformed) from error
    except errors.InternalError as error:
        raise AnswerUnreadable(f"{error.code}: {error.message}") from error
    except errors.RegistryError as error:
        kind = RegistryFull if error.http_status == errors.StorageFull.http_status else RegistryAway
        raise kind(f"{error.code}: {error.message}") from error
    except OSError as error:  # TimeoutError among them
        raise RegistryAway(str(error) or type(error).__name__) from error
