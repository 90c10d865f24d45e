"""A server's *description*: the basic settings that the properties of its backup record.

It is one JSON object, split into `server_0`, `server_1` and so on, because Nova accepts values of 255 characters. It is
ASCII: Nova copies the properties into its database, which may refuse other characters. Tenants can edit it, so no
right may depend on it. `raftreg.model.server_description` defines the properties that name and date it.
"""

import json
from collections.abc import Mapping

import msgspec

from raftreg.model import server_description
from raftreg.model.server_description import DESCRIBED, NAME, NAME_CHARS_MAX, PIECES_MAX

RESTORED_FROM = "restored-from:"
"""The prefix of a restored server's tag. The ID of the lost server follows it."""
UNFINISHED = "zonegw-restoring"
"""The tag of a server whose restore has not finished."""
DRILL = "zonegw-drill"
"""The tag of a server that a drill has created."""
COPY = "zonegw-copy:"
"""The prefix of the tag of a server that was restored beside its original. It has no ancestors."""
ROLLBACK = "zonegw-rollback"
"""The prefix of the tags in which release 0.6.0 recorded the progress of a rollback."""

PIECE_CHARS = 255


class Flavor(msgspec.Struct, array_like=True, frozen=True):
    """The flavor that a server had. Memory is in MiB, and disks are in GiB."""

    name: str
    vcpus: int
    ram: int
    disk: int
    ephemeral: int = 0

    def sizes(self) -> str:
        return f"{self.vcpus} vCPU, {self.ram} MiB, {self.disk} GiB"


class Network(msgspec.Struct, array_like=True, frozen=True):
    """One network interface of a server. `is_own` means that the network belongs to the server's project."""

    name: str
    is_own: bool
    addresses: list[str]


class Description(msgspec.Struct, omit_defaults=True):
    """The basic settings of a server, as its backup stores them."""

    flavor: Flavor
    project: str = ""
    """The project's name, which is only displayed."""
    networks: list[Network] = []
    floating: list[str] = []
    groups: list[str] = []
    key: str | None = None
    metadata: dict[str, str] = {}
    tags: list[str] = []
    volumes: list[str] = []
    """The IDs of the volumes that the recovery point leaves unprotected."""
    vtpm: bool = False
    stopped: bool = False
    config_drive: bool = False
    left_out: list[str] = []
    """The settings that were too long to record, or may be secrets."""
    keep: tuple[int, int, int, int] | None = None
    """The fields of the retention policy. A description without them may be of a run with a plain --keep."""
    details: tuple[int, int] | None = None
    """The format of the details, and the number of their properties."""
    ancestors: list[str] = []
    """The IDs of the servers from which this server was restored."""
    restored_s: int = 0
    """The creation time of a server that has ancestors."""
    unattached: bool = False
    """Whether this describes no server, but stands for one in the backup of an unattached volume."""
    omits_free_text: bool = False
    """Whether the backup was made with --omit-free-text."""
    absent_tags: list[str] | None = None
    """If tags were omitted as possible secrets: the run's excluded tags that the server did not have."""

    def may_have_had(self, tag: str) -> bool:
        """Return whether the tag is recorded, or may be among those that were omitted as possible secrets."""
        return tag in self.tags or (self.absent_tags is not None and tag not in self.absent_tags)

    def has_data_elsewhere(self) -> bool:
        """Return whether the server had volumes or vTPM state that its recovery point lacks."""
        return bool(self.volumes or self.vtpm or "volumes" in self.left_out)


def is_own_tag(tag: str) -> bool:
    """Return whether restores or drills set this tag. A server that inherited it would be taken for another server."""
    return tag in (UNFINISHED, DRILL) or tag.startswith((RESTORED_FROM, COPY, ROLLBACK))


def properties_of(server_id: str, name: str, description: Description, now_s: float) -> dict[str, str]:
    """Encode a description as the properties of a backup that is made now. `left_out` names what doesn't fit."""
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
    """Decode an image's description. Return None if it is missing, unreadable, or inherited from another image."""
    text = server_description.text_of(properties, created_s)
    try:
        return msgspec.json.decode(text[: json.JSONDecoder().raw_decode(text)[1]], type=Description)
    except (ValueError, RecursionError, msgspec.DecodeError):
        return None
