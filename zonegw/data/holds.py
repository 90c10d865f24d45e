"""Places and releases the holds with which `zonegw server` keeps backups from being deleted or changed.

A hold is a property (`raftreg.model.holds`), so it reaches the registry and all zones like any other write. It is
acknowledged once it is in the write queue, even for another zone's image: a restore must work without the registry.
"""

from collections import deque
from collections.abc import Callable, Sequence
from datetime import UTC, datetime

from raftreg.listeners import time_slices
from raftreg.listeners.request_log import note_effect
from raftreg.model import holds, recovery_points
from zonegw.access.ownership import require_owner
from zonegw.database.store import Txn
from zonegw.errors import BadRequest
from zonegw.images.images import Images
from zonegw.images.reads import is_uuid
from zonegw.images.writes import Changes, Request
from zonegw.records import Image

_RULE = "operate_zone"


class Holds:
    """The use cases with which operators hold and release backups. Methods raise BadRequest and Forbidden."""

    def __init__(self, images: Images) -> None:
        self._images = images

    async def place(
        self,
        request: Request,
        holder: str,
        uuids: Sequence[str],
        *,
        is_quota_exempt: bool,
        progress: str | None = None,
        result: str | None = None,
    ) -> list[str]:
        """Hold the backups for `holder`. Return the UUIDs that name no existing backup.

        `progress` replaces the holder's record in the hold. `result` is that of a rollback, and outlasts the hold.
        Either is written to all of the backups in one transaction.
        """
        images = self._images
        name = self._property_for(request, holder)
        now = datetime.fromtimestamp(images.catalogue.now_us() / 1e6, UTC)
        lasting = {holds.QUOTA_EXEMPT: "true"} if is_quota_exempt else {}
        if result is not None:
            lasting[holds.ROLLBACK_RESULT] = result
        missing = []

        def hold(txn: Txn, uuid: str) -> None:
            image = self._find(txn, request, uuid)
            if image is None or not recovery_points.names_server(image):
                missing.append(uuid)
                return
            present = image["properties"]
            since = holds.holds_in(present).get(holder) or f"{now:%Y-%m-%dT%H:%M:%SZ}"
            record = holds.progress_in(present, holder) if progress is None else progress
            wanted = lasting | {name: f"{since} {record}" if record else since}
            new = {f"properties.{key}": value for key, value in wanted.items() if present.get(key) != value}
            if new:
                images.append_update(txn, request, image, Changes(new), conditional=False)
                note_effect(has_changed=True)

        await self._change_each(request, uuids, hold, is_atomic=progress is not None or result is not None)
        return missing

    async def release(self, request: Request, holder: str, uuids: Sequence[str]) -> None:
        """Remove the hold of `holder` from those of the images that have it."""
        name = self._property_for(request, holder)

        def release(txn: Txn, uuid: str) -> None:
            image = self._find(txn, request, uuid)
            if image is not None and name in image["properties"]:
                changes = Changes(unset=[f"properties.{name}"])
                self._images.append_update(txn, request, image, changes, conditional=False)
                note_effect(has_changed=True)

        await self._change_each(request, uuids, release, is_atomic=False)

    async def _change_each(
        self, request: Request, uuids: Sequence[str], change: Callable[[Txn, str], None], *, is_atomic: bool
    ) -> None:
        """Call `change` for each image, and wait until that is durable. Each time slice has a transaction of its own.

        With `is_atomic`, there is only one. A request that names a forbidden image changes none.
        """
        store = self._images.store
        await time_slices.give_way(may_drop=True)  # once it has begun, it is completed
        if not is_atomic:
            await time_slices.apply(lambda uuid: self._find(store.read(), request, uuid), uuids)
        unchanged = deque(uuids)
        while unchanged:
            with store.transaction() as txn:
                change(txn, unchanged.popleft())
                while unchanged and (is_atomic or not time_slices.is_over()):
                    change(txn, unchanged.popleft())
            if unchanged:
                await store.pause(time_slices.give_way)
        note_effect(has_changed=False)  # unless `change` has reported one
        await store.durable()

    def _property_for(self, request: Request, holder: str) -> str:
        """Check the caller and the holder's name, and return the name of the hold's property."""
        self._images.policy.require(_RULE, request.who)
        if not holds.HOLDER_FORM.fullmatch(holder):
            raise BadRequest(f"a holder has up to 128 letters, digits, dots and dashes, unlike {holder!r:.60}")
        return holds.PREFIX + holder

    def _find(self, txn: Txn, request: Request, uuid: str) -> Image | None:
        image = self._images.catalogue.get_cached(txn, uuid) if is_uuid(uuid) else None
        if image is None or not self._images.may_list(request.who, image):
            return None
        require_owner(_RULE, request.who, image)
        return image
