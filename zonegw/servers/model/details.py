"""A server's *details*: its ports, its volumes, its project's topology, and its settings beyond the description.

They are properties of each backup, so they are copied, retained and deleted with it. `server_more_0`, `server_more_1`
and so on hold JSON, compressed with zlib, in base64. The description has their format and their number.
"""

import base64
import hashlib
import re
import zlib
from collections.abc import Iterable, Mapping
from typing import Annotated, cast

import msgspec
from msgspec.structs import replace

from zonegw.servers.model.description import PIECE_CHARS, Description
from zonegw.servers.model.topology import AnyResource, Group, Network, Port, Resource, ServerGroup, Topology
from zonegw.servers.model.volumes import Volume, failed_among

FORMAT = 1
PARTIAL_FORMAT = 2
"""The format of details that list a volume as `failed`."""
UNATTACHED_FORMAT = 3
"""The format of the details of an unattached volume."""
PREFIX = "server_more_"
_RECORD_PREFIX = "server_volume_"
_RECORD_PIECES_MAX = 16
# With the description, this leaves over half of an image's 128 properties.
PIECES_MAX = 40
# These limits bound the work that an edited backup causes. Real details reach PIECES_MAX first.
_JSON_BYTES_MAX = 256 * 1024
_RESOURCES_MAX = 500
_ADDRESSES_MAX = 500
_RULES_MAX = 5000
_ONLY_USED = "its project's networks are too large for a backup, which has only those that the server uses"
_NO_DETAILS = "its networks and rules are too large for a backup: a restore needs them prepared, and can't compare them"
_NO_METADATA = "the metadata of its volumes are too large for a backup, which has only the properties hw_* and os_*"


class KeyPair(msgspec.Struct, frozen=True):
    name: Annotated[str, msgspec.Meta(pattern=r"[^.]")]
    public_key: str
    type: str = "ssh"

    @property
    def receipt(self) -> str:
        """The name of a second key pair, which marks a restore's copy of this pair as temporary."""
        return f"zonegw-{hashlib.sha256(msgspec.json.encode(self)).hexdigest()[:32]}"

    @property
    def is_receipt(self) -> bool:
        return re.fullmatch("zonegw-[0-9a-f]{32}", self.name) is not None


class Details(msgspec.Struct, omit_defaults=True):
    """The ports, volumes, topology and further settings of a server, as its backup stores them.

    `ports` and `server_group` are IDs in `resources`. `lock` is the lock's reason, if the server is locked. `remarks`
    name what no restore can recreate. `only_volumes` means that everything else was too large to store.
    """

    resources: list[AnyResource] = []
    ports: list[str] = []
    server_group: str | None = None
    key_pair: KeyPair | None = None
    lock: str | None = None
    hostname: str | None = None
    description: str | None = None
    extra_specs: dict[str, str] = {}
    remarks: list[str] = []
    volumes: list[Volume] = []
    only_volumes: bool = False

    @property
    def format(self) -> int:
        return PARTIAL_FORMAT if failed_among(self.volumes) else FORMAT

    def topology(self) -> Topology:
        return Topology(self.resources)

    def used(self) -> Topology:
        """Return the part of the topology that the server needs. Raises KeyError for a dangling reference."""
        topology = self.topology()
        roots: list[Resource] = [topology.table(Port)[key] for key in self.ports]
        if self.server_group:
            roots.append(topology.table(ServerGroup)[self.server_group])
        return topology.part(roots)

    def is_bounded(self) -> bool:
        """Return whether the resources, addresses and rules are within their limits. Raises KeyError as `used` does.

        A rule counts once for each port that has it.
        """
        topology = self.topology()
        addresses = sum(len(port.addresses) for port in topology.all(Port))
        rules = sum(
            1 + len(topology.table(Group)[key].rules) for port in topology.all(Port) for key in port.security_groups
        )
        return len(self.resources) <= _RESOURCES_MAX and addresses <= _ADDRESSES_MAX and rules <= _RULES_MAX

    def holding(self, topology: Topology) -> "Details":
        """Return a copy of the details that has the topology's resources."""
        return replace(self, resources=cast("list[AnyResource]", list(topology)))


def _split(encoded: bytes, prefix: str) -> dict[str, str]:
    text = base64.b64encode(zlib.compress(encoded, 9)).decode()
    starts = range(0, len(text), PIECE_CHARS)
    return {f"{prefix}{number}": text[start : start + PIECE_CHARS] for number, start in enumerate(starts)}


def _join(pieces: Iterable[str]) -> bytes:
    """Reverse `_split`. Raises ValueError or zlib.error if the pieces are invalid, or too large when decompressed."""
    stream = zlib.decompressobj()
    encoded = stream.decompress(base64.b64decode("".join(pieces)), _JSON_BYTES_MAX)
    if not stream.eof:
        raise ValueError("the compressed data are truncated or too large")
    return encoded


def pieces_of(details: Details) -> dict[str, str]:
    """Encode the details as image properties. Return none if they are too large."""
    encoded = msgspec.json.encode(details)
    pieces = _split(encoded, PREFIX)
    if len(pieces) > PIECES_MAX or len(encoded) > _JSON_BYTES_MAX or not details.is_bounded():
        return {}
    return pieces


def record_properties(volume: Volume) -> dict[str, str]:
    """Encode a volume's record as properties for its own image, which then needs no recovery point."""
    for record in (volume, _shortened(volume), Volume(volume.id, volume.size, ancestor=volume.ancestor)):
        pieces = _split(msgspec.json.encode(record), _RECORD_PREFIX)
        if len(pieces) <= _RECORD_PIECES_MAX:
            break
    return pieces


def record_in(properties: Mapping[str, str]) -> Volume | None:
    """Decode what `record_properties` has returned. Return None if it is missing or invalid."""
    try:
        pieces = (properties.get(f"{_RECORD_PREFIX}{number}", "") for number in range(_RECORD_PIECES_MAX))
        return msgspec.json.decode(_join(pieces), type=Volume)
    except (ValueError, RecursionError, zlib.error, msgspec.DecodeError):
        return None


def fitting_pieces(details: Details) -> tuple[dict[str, str], list[str]]:
    """Return the properties with as much of the details as fits, and notes on the rest."""
    notes = []
    if not 0 < len(pieces_of(Details(volumes=details.volumes))) <= PIECES_MAX // 2:
        notes.append(_NO_METADATA)
        details = replace(details, volumes=list(map(_shortened, details.volumes)), remarks=details.remarks + notes)
    if pieces := pieces_of(details):
        return pieces, notes
    if pieces := pieces_of(replace(details, remarks=[*details.remarks, _ONLY_USED]).holding(details.used())):
        return pieces, [*notes, _ONLY_USED]
    pieces = pieces_of(Details(volumes=details.volumes, only_volumes=True)) if details.volumes else {}
    return pieces, [*notes, _NO_DETAILS]


def _shortened(volume: Volume) -> Volume:
    needed = {key: value[:PIECE_CHARS] for key, value in volume.image_metadata.items() if key[:3] in ("hw_", "os_")}
    left_out = ["text that may be secret"] if volume.left_out else []
    return replace(volume, description="", metadata={}, image_metadata=needed, left_out=left_out)


def details_in(properties: Mapping[str, str], description: Description | None) -> Details | None:
    """Decode an image's details. Return None unless its description announces them, and they are valid."""
    if (
        description is None
        or description.details is None
        or description.details[0] not in (FORMAT, PARTIAL_FORMAT, UNATTACHED_FORMAT)
    ):
        return None
    try:
        pieces = (properties[f"{PREFIX}{number}"] for number in range(min(description.details[1], PIECES_MAX)))
        details = msgspec.json.decode(_join(pieces), type=Details)
        if not details.is_bounded():
            return None
        details.used()
    except (KeyError, ValueError, RecursionError, zlib.error, msgspec.DecodeError):
        return None
    is_valid = not details.topology().dangling() and len({*details.ports}) == len(details.ports)
    return details if is_valid else None


def assumed(description: Description, server: str) -> Details:
    """Derive details for a backup that has none. Each port gets all groups, and no MAC address."""
    groups = [Group(id=f"group-{number}", name=name) for number, name in enumerate(description.groups or ["default"])]
    details = Details(resources=[*groups])
    networks: dict[str, Network] = {}
    for number, old in enumerate(description.networks):
        network = networks.setdefault(
            old.name, Network(id=f"network-{number}", name=old.name, owner="" if old.is_own else "unknown")
        )
        keys = [group.id for group in groups]
        port = Port(id=f"{server}:{number}", network_id=network.id, addresses=old.addresses, security_groups=keys)
        details.resources += [network, port]
        details.ports.append(port.id)
    return details
