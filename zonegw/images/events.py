"""The interface through which use cases report events to the zone's notifications, if those are configured."""

from typing import Protocol

from zonegw.database.store import Txn
from zonegw.records import Image, Metadef


class Events(Protocol):
    def image_changed(self, txn: Txn, before: Image | None, after: Image | None, awaits: int = 0) -> None:
        """Report that an image was created (`before` is None), updated, or deleted (`after` is None).

        `awaits` is the write's position in the queue if its client waits for the registry's response, and otherwise 0.
        """

    def data_arrive(self, txn: Txn, uuid: str, store: str | None) -> None:
        """Report that an upload to `store` begins or, if `store` is None, that staging begins or ends."""

    def upload_failed(self, uuid: str, error: Exception) -> None: ...

    def namespace_changed(self, before: Metadef | None, after: Metadef | None, action: str) -> None: ...
