"""A stand-in for one zone's Cinder, with as much as Nova needs to attach a volume. A volume is a file."""

from __future__ import annotations

import shutil
from pathlib import Path
from uuid import uuid4

from ops.cloud.stand_in import Document


class Cinder:
    """`answer` is for `stand_in.serving`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._attachments: dict[str, Document] = {}

    def add_volume(self, content: Path) -> str:
        """A volume with the bytes of this raw disk; returns its ID."""
        self._directory.mkdir(exist_ok=True)
        shutil.copy(content, volume := self._directory / str(uuid4()))
        return volume.name

    def answer(self, method: str, path: list[str], _query: dict[str, list[str]], body: Document) -> Document:
        if len(path) < 2:
            version = {"id": "v3.0", "status": "CURRENT", "min_version": "3.0", "version": "3.70"}
            return {"versions": [version | {"links": [{"rel": "self", "href": "SELF_URL/v3/"}]}]}
        if path[1] == "volumes":
            return {"volume": {
                "id": path[2], "status": "available", "size": 1, "availability_zone": "nova", "created_at": None,
                "attachments": [], "name": None, "description": None, "volume_type": None, "snapshot_id": None,
                "bootable": "true", "metadata": {},
            }}  # fmt: skip
        if len(path) > 2:
            return {"attachment": self._attachments[path[2]]}
        volume, new = body["attachment"]["volume_uuid"], str(uuid4())
        connection = {"driver_volume_type": "local", "device_path": str(self._directory / volume), "volume_id": volume}
        self._attachments[new] = {"id": new, "volume_id": volume, "connection_info": connection}
        return {"attachment": self._attachments[new]}
