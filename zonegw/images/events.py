"""What use cases tell a zone's notifications, if it has any."""

from typing import Protocol

from zonegw.database.store import Txn
from zonegw.records import Image, Metadef


class Events(Protocol):
    def image_changed(self, txn: Txn, before: Image | None, after: Image | None, awaits: int = 0) -> None:
        """`awaits` is the position of the write if its client gets the registry's answer."""

    def data_arrive(self, txn: Txn, uuid: str, store: str | None) -> None:
        """An upload to `store` begins. Without one, staging begins or ends."""

    def upload_failed(self, uuid: str, error: Exception) -> None: ...

    def namespace_changed(self, before: Metadef | None, after: Metadef | None, action: str) -> None: ...
