"""Deletes an image's encryption key from Barbican after the image is deleted, if Cinder has requested that.

A deleted key makes every copy of the data unreadable, so it is deleted only on positive evidence: the registry has the
image's tombstone, every zone has removed its copy, and no other image has named the key. The deletion needs
the client's token, which is never stored. So the work is kept in memory, and a key stays if the gateway stops first.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from raftreg.listeners.shares import has_share
from raftreg.service.backoff import Backoff
from raftreg.service.logs import STATE_CHANGE
from raftreg.service.printing import printable
from raftreg.service.workers import Due, Worker
from zonegw.blobs.keys import is_borrowed
from zonegw.blobs.ledger.trash import Trash
from zonegw.database import key_users, listing, replicas
from zonegw.errors import GatewayError, RegistryAway, RegistryRefused
from zonegw.images.images import Images
from zonegw.images.reads import is_uuid
from zonegw.images.scan import images_in
from zonegw.images.writes import Request
from zonegw.key_manager.barbican import Barbican, ClientTokens, SecretNotFound, SecretRefused
from zonegw.records import KEY_PROPERTY, Image, key_to_delete
from zonegw.sync.subsystem import Sync

logger = logging.getLogger(__name__)

# Keystone's tokens expire after an hour by default.
WAIT_MAX_S = 3600.0
# Each pending deletion holds an image's metadata and a token, and one project may have half of them.
PENDING_MAX = 1024
# Connected zones remove their copies within seconds. A full queue costs the registry 17 reads a second.
_RETRY_MIN_S = 0.25
_RETRY_MAX_S = 60.0


def reason_to_keep(image: Image, project: str) -> str | None:
    """Return why the image's encryption key must be kept when a user of `project` deletes the image.

    Return None if the image's metadata show no reason.
    """
    if image["owner"] != project:  # the owner may have named a key of that user
        return "the image was deleted by a user of another project"
    if any(replicas.is_protected(image, zone) for zone in replicas.of(image)):
        return "a replication rule retains copies of the image"
    if "undeleted_from" in image["properties"]:
        return "the image was undeleted, and other zones may retain copies of the original"
    if image["visibility"] in ("public", "community"):
        return f"any zone may retain a copy of a {image['visibility']} image"
    if image.get("imported") or any(is_borrowed(location["key"]) for location in image["locations"]):
        return "Glance may still have the image"
    return None


@dataclass(eq=False)
class _Deletion:
    """The pending deletion of an encryption key.

    `deadline` and `due` (the next attempt) are on the event loop's clock.
    """

    key: str
    image: Image
    tokens: ClientTokens
    deadline: float
    due: float = 0.0
    backoff: Backoff = field(default_factory=lambda: Backoff(_RETRY_MIN_S, _RETRY_MAX_S))


class EncryptionKeys:
    """Deletes images for clients at the zone's leader, and then deletes their encryption keys in the background."""

    def __init__(self, images: Images, trash: Trash, sync: Sync, barbican: Barbican | None) -> None:
        self._images = images
        self._trash = trash
        self._sync = sync
        self._barbican = barbican
        self._pending: list[_Deletion] = []
        self._wake = asyncio.Event()

    async def delete_image(self, request: Request, uuid: str, tokens: ClientTokens | None) -> None:
        """Delete an image, and schedule the deletion of its encryption key if that is requested and safe.

        Raises the errors of `Images.delete`.
        """
        image = self._images.catalogue.get_cached(self._images.store.read(), uuid) if is_uuid(uuid) else None
        is_refused = False
        try:
            await self._images.delete(request, uuid)
        except GatewayError as error:
            is_refused = error.definite
            raise
        finally:
            if image is not None and not is_refused and (key := key_to_delete(image["properties"])):
                self._schedule(key, image, tokens)

    def _schedule(self, key: str, image: Image, tokens: ClientTokens | None) -> None:
        of_project = sum(deletion.image["owner"] == image["owner"] for deletion in self._pending)
        if self._barbican is None:
            _log(key, image, "stays: this zone has no [key_manager]")
        elif tokens is None:
            _log(key, image, "stays: the image was deleted without a Keystone token")
        elif reason := reason_to_keep(image, tokens.project):
            _log(key, image, f"stays: {reason}")
        elif not has_share(of_project, len(self._pending), PENDING_MAX):
            _log(key, image, "stays: too many keys are waiting for their deletion")
        else:
            _log(key, image, "waits for its deletion", logging.INFO)  # the only trace after a crash
            self._pending.append(_Deletion(key, image, tokens, asyncio.get_running_loop().time() + WAIT_MAX_S))
            self._wake.set()

    def worker(self) -> Worker:
        """Return the worker that deletes the encryption keys of deleted images once no copy needs them."""
        return Worker(self._attempt_due, wake=self._wake, scope=self._giving_up_at_end)

    @asynccontextmanager
    async def _giving_up_at_end(self) -> AsyncIterator[None]:
        """Give up all pending deletions when the block ends, and log that their keys stay."""
        try:
            yield
        finally:
            for deletion in list(self._pending):
                self._finish(deletion, "stays: this gateway has stopped, or is no longer the leader")

    async def _attempt_due(self) -> Due | None:
        clock = asyncio.get_running_loop().time
        for deletion in [deletion for deletion in self._pending if deletion.due <= clock()]:
            await self._attempt(deletion)
        if not self._pending:
            return None
        return Due(max(0.0, min(deletion.due for deletion in self._pending) - clock()))

    async def _attempt(self, deletion: _Deletion) -> None:
        """Try to delete an encryption key. If that is not possible yet, schedule a retry or log why the key stays."""
        assert self._barbican is not None
        try:
            obstacle = await self._remaining_copies(deletion.image)
            if obstacle is None:
                await self._check_unused(deletion)
                await self._barbican.delete_key(deletion.key, deletion.tokens)
                self._finish(deletion, "is deleted", logging.INFO)
                with suppress(GatewayError), self._images.store.transaction() as txn:  # a leftover row does no harm
                    key_users.forget(txn, deletion.key)
                return
        except SecretNotFound:
            self._finish(deletion, "is not in this zone's Barbican; if another zone has it, it stays there")
            return
        except SecretRefused as error:
            self._finish(deletion, f"stays: {error}")
            return
        except (GatewayError, RegistryAway, RegistryRefused) as error:
            obstacle = str(error)
        deletion.due = asyncio.get_running_loop().time() + deletion.backoff.next_s()
        if deletion.due > deletion.deadline:
            self._finish(deletion, f"stays: {obstacle}")

    async def _remaining_copies(self, image: Image) -> str | None:
        """Return why copies of the deleted image may still exist, or None if all zones have removed them.

        Raises SecretRefused if this zone retains a copy.
        """
        if self._trash.get(self._images.store.read(), image["uuid"]) is not None:
            raise SecretRefused("this zone retains the image's data")
        if not self._sync.uplink.up:
            return "the registry is unreachable"
        holders = await self._sync.uplink.holders_of_deleted({"number": image["number"], "uuid": image["uuid"]})
        if holders is None:
            return "the registry has not accepted the delete"
        if holders:
            return f"these zones still have the image's data: {', '.join(holders)}"
        return None

    async def _check_unused(self, deletion: _Deletion) -> None:
        """Raise SecretRefused if another image may need the key, even a deleted image whose data a zone retains."""
        await self._sync.feed.wait_until_current()
        # `key_users` lacks pending creates, and images that have not changed since the key manager was set.
        async for image in images_in(self._images, [listing.owner_scope(deletion.tokens.project)]):
            if image["properties"].get(KEY_PROPERTY, "").lower() == deletion.key.lower():
                raise SecretRefused(f"image {image['uuid']} has the same key")
        for uuid in key_users.uuids(self._images.store.read(), deletion.key):
            if uuid != deletion.image["uuid"]:
                raise SecretRefused(f"image {uuid} has named the same key, and a zone may still have its data")

    def _finish(self, deletion: _Deletion, outcome: str, level: int = logging.WARNING) -> None:
        self._pending.remove(deletion)
        _log(deletion.key, deletion.image, outcome, level)


def _log(key: str, image: Image, outcome: str, level: int = logging.WARNING) -> None:
    logger.log(level, "encryption key %.80s of image %s %s", printable(key), image["uuid"], outcome, extra=STATE_CHANGE)
