"""The description of a server in the properties of its backup.

Nova takes values of 255 characters. So beside the two properties of `raftreg.model.server_description`, there is one
JSON object in the pieces `server_0`, `server_1` and so on. It is ASCII: Nova copies the properties into its database,
which may refuse other characters. Tenants can edit it, so it has only wishes, and nothing that a right depends on.
"""

import json
import re
from collections.abc import Mapping
from typing import Any

import msgspec

from raftreg.model import server_description
from raftreg.model.server_description import DESCRIBED, NAME, NAME_CHARS_MAX, PIECES_MAX

RESTORED_FROM, UNFINISHED, DRILL = "restored-from:", "zonegw-restoring", "zonegw-drill"
"""Tags of the servers that a restore or a drill makes. The first is followed by the ID of the lost server."""
VOLUMES = "os-extended-volumes:volumes_attached"

PIECE_CHARS = 255
# Cloudbase-init, for one, reads the administrator's password from the metadata.
_SECRET = re.compile(r"(?i)pass|pwd|secret|token|credential|(private|api|access).?key|user.?data")


class Flavor(msgspec.Struct, array_like=True, frozen=True):
    """Memory is in MiB, disks are in GiB."""

    name: str
    vcpus: int
    ram: int
    disk: int
    ephemeral: int = 0

    def sizes(self) -> str:
        return f"{self.vcpus} vCPU, {self.ram} MiB, {self.disk} GiB"


class Network(msgspec.Struct, array_like=True, frozen=True):
    """One interface. `is_own`: the network belongs to the server's project."""

    name: str
    is_own: bool
    addresses: list[str]


class Description(msgspec.Struct, omit_defaults=True):
    """`project` is a name, and only for people. `left_out` names what was too long, or may be a secret.
    `keep` has the retention policy of the run, if that keeps days, weeks or months. `details` has the format of the
    details and the number of their pieces. `ancestors` are the IDs of the servers from which this one was restored.
    `volumes` are those that no backup holds, unless they are excluded."""

    flavor: Flavor
    project: str = ""
    networks: list[Network] = []
    floating: list[str] = []
    groups: list[str] = []
    key: str | None = None
    metadata: dict[str, str] = {}
    tags: list[str] = []
    volumes: list[str] = []
    vtpm: bool = False
    stopped: bool = False
    config_drive: bool = False
    left_out: list[str] = []
    keep: tuple[int, int, int, int] | None = None
    details: tuple[int, int] | None = None
    ancestors: list[str] = []

    def has_data_elsewhere(self) -> bool:
        """Whether the server had volumes or vTPM state, which a restore does not give back."""
        return bool(self.volumes or self.vtpm or "volumes" in self.left_out)


def is_secret(key: str, value: str) -> bool:
    """Whether an item of metadata must stay out of backups."""
    return bool(_SECRET.search(key)) or "PRIVATE KEY" in value


def is_own_tag(tag: str) -> bool:
    """Whether the tag is one of these commands. A restore would take a server that inherits it for another one."""
    return tag in (UNFINISHED, DRILL) or tag.startswith(RESTORED_FROM)


def is_drill(server: Mapping[str, Any]) -> bool:
    """A tag alone is given too easily, and a drill's server is deleted."""
    return DRILL in server["tags"] and server["name"].startswith(f"{DRILL}-") and not server["addresses"]


def properties_of(server_id: str, name: str, description: Description, now_s: float) -> dict[str, str]:
    """The properties for a backup that is made now. What does not fit is named in `left_out`."""
    fields = msgspec.to_builtins(description)
    for field in ("left_out", "metadata", "tags", "floating", "volumes", "networks", "groups", "ancestors", None):
        text = json.dumps(fields, separators=(",", ":"))
        if len(text) <= PIECES_MAX * PIECE_CHARS:
            break
        if fields.pop(field, None):
            fields["left_out"] = [*fields.get("left_out", ()), "some metadata" if field == "left_out" else field]
    starts = range(0, min(len(text), PIECES_MAX * PIECE_CHARS), PIECE_CHARS)
    pieces = {f"server_{number}": text[start : start + PIECE_CHARS] for number, start in enumerate(starts)}
    return {NAME: name[:NAME_CHARS_MAX], DESCRIBED: server_description.described(server_id, now_s), **pieces}


def description_in(properties: Mapping[str, str], created_s: float) -> Description | None:
    """None unless the image has a description that was made for it, and that can be read."""
    text = server_description.text_of(properties, created_s)
    try:
        return msgspec.json.decode(text[: json.JSONDecoder().raw_decode(text)[1]], type=Description)
    except (ValueError, RecursionError, msgspec.DecodeError):
        return None
