"""The commands that change the replicated state."""

from __future__ import annotations

from typing import Annotated, Any, Literal, NotRequired, TypedDict

from raftreg.model.api_schema import Schema, ShortText
from raftreg.model.commands import Actor, CreateImageFields, DeleteImageFields, UpdateImageFields
from raftreg.model.copies import Undeleted
from raftreg.model.findings import Finding
from raftreg.model.images import (
    BackupOf,
    ImageStatus,
    LocationStatus,
    ServerRef,
    Visibility,
)
from raftreg.model.owner_pages import OwnerRange
from raftreg.model.public_images import Holdings
from raftreg.state.schema.rows import Capability, ImageRef, Revocation, Rule
from raftreg.state.schema.servers import Doubts


class _Command(TypedDict):
    actor: NotRequired[Actor | None]
    key: NotRequired[str]


class NewAttributes(TypedDict, total=False):
    """The core attributes of a new image. By default `status` is `queued`, `visibility` is `shared`, and the others are
    null, 0 or false.
    """

    owner: Annotated[str | None, Schema("ImageOwner")]
    name: ShortText | None
    """The image's name, which need not be unique; null if it has none."""
    status: ImageStatus
    visibility: Visibility
    disk_format: Annotated[str | None, Schema("DiskFormat")]
    container_format: Annotated[str | None, Schema("ContainerFormat")]
    min_disk: Annotated[int, Schema("MinDisk")]
    min_ram: Annotated[int, Schema("MinRam")]
    size: Annotated[int | None, Schema("ImageSize")]
    virtual_size: Annotated[int | None, Schema("VirtualSize")]
    checksum: Annotated[str | None, Schema("Checksum")]
    os_hash_algo: Annotated[str, Schema(enum=["sha256", "sha512"])] | None
    """The algorithm of `os_hash_value`, such as `sha512`; null until the hash is known."""
    os_hash_value: Annotated[str | None, Schema("HashValue")]
    protected: Annotated[bool, Schema("ImageProtected")]
    os_hidden: Annotated[bool, Schema("ImageHidden")]


class NewLocation(TypedDict):
    """A location that a command adds to an image. Omitted fields get their defaults."""

    zone: str | None
    store: str
    key: str
    size: NotRequired[int | None]
    md5: NotRequired[str | None]
    sha512: NotRequired[str | None]
    status: NotRequired[LocationStatus]
    placed_by: NotRequired[str]
    prefetched: NotRequired[bool]


class CreateImage(_Command, CreateImageFields):
    attributes: NewAttributes
    locations: NotRequired[list[NewLocation]]
    listed_in: NotRequired[list[str] | None]


class UpdateImage(_Command, UpdateImageFields):
    """The command that changes an image's attributes, locations or members."""

    image: ImageRef
    base_version: NotRequired[int | None]
    force: NotRequired[bool]
    add_locations: NotRequired[list[NewLocation]]


class DeleteImage(_Command, DeleteImageFields):
    image: ImageRef
    base_version: NotRequired[int | None]
    force: NotRequired[bool]


class ImportImage(_Command):
    """The command that creates or updates an image from a record of the zone's Glance, during a takeover.

    `image` is that record (`image_rules.check_record`), and `mark` is a fingerprint of it. With `replace`, the record
    also overwrites changes made in the registry. `exported` means that the record was made from the image, so the
    image's attributes stay. With either flag, data of the zone pass to Glance if the record names them by
    `*.borrowed.*` keys.
    """

    op: Literal["import_image"]
    zone: str
    image: dict[str, Any]
    mark: str
    replace: NotRequired[bool]
    exported: NotRequired[bool]


class WithdrawImport(_Command):
    """The command that undoes a zone's import of an image from Glance.

    With `force`, it does so even if a user has changed or deleted the image.
    """

    op: Literal["withdraw_import"]
    zone: str
    uuid: str
    force: NotRequired[bool]


class FinishImport(_Command):
    """The command that makes a zone's import of an image from Glance final.

    `keys` maps the keys of data borrowed from Glance to their keys as the zone's own data.
    """

    op: Literal["finish_import"]
    zone: str
    uuid: str
    keys: NotRequired[dict[str, str]]


class ConfirmDeletions(_Command):
    op: Literal["confirm_deletions"]
    zone: str
    numbers: list[int]


class AllocateIds(_Command):
    op: Literal["allocate_ids"]
    count: int


class OpenSession(_Command):
    op: Literal["open_session"]
    gateway: str
    session: str
    zone: str
    highest_sequence: int
    acked_sequence: int
    acked_hash: bytes
    epoch: NotRequired[int]
    epoch_began: NotRequired[int]
    highest_number: NotRequired[int]


class GrantBlock(_Command):
    op: Literal["grant_block"]
    gateway: str
    session: str
    size: int
    token: int


class SealBlocks(_Command):
    op: Literal["seal_blocks"]
    gateway: str
    session: NotRequired[str | None]


class SessionOperation(_Command):
    op: Literal["session_operation"]
    gateway: str
    session: str
    sequence: int
    previous_hash: bytes
    payload: bytes
    ahead: NotRequired[bool]


class RegisterZone(_Command):
    op: Literal["register_zone"]
    zone: str
    endpoint: NotRequired[str | None]
    capabilities: NotRequired[dict[str, Capability] | None]


class RegisterGateway(_Command):
    op: Literal["register_gateway"]
    zone: str
    gateway: str
    endpoint: NotRequired[str | None]


class SetZoneLease(_Command):
    op: Literal["set_zone_lease"]
    zone: str
    live: bool
    if_version: NotRequired[int | None]


class RetireZone(_Command):
    """The command for one step of a zone's retirement. With `force`, the retirement begins even if the zone is live."""

    op: Literal["retire_zone"]
    zone: str
    new_home: str
    force: NotRequired[bool]


class RestrictZone(_Command):
    """The command that replaces the list of projects to which a zone is restricted. None lifts the restriction."""

    op: Literal["restrict_zone"]
    zone: str
    projects: list[str] | None


class RecoverRestriction(_Command):
    """The command with which a gateway narrows a zone's list of projects again, after a restore has lost that list."""

    op: Literal["recover_restriction"]
    zone: str
    projects: list[str]


class RevokeCertificates(_Command, Revocation):
    """The command that records a revocation of certificates."""

    op: Literal["revoke_certificates"]


class CompactChanges(_Command):
    """The command that removes changefeed records below the revision `floor`.

    With `history_keep_s`, it also removes histories of images whose delete left the changefeed at least that long ago.
    """

    op: Literal["compact_changes"]
    floor: int
    history_keep_s: NotRequired[int]


class AddArchiveFile(_Command):
    op: Literal["add_archive_file"]
    digest: bytes
    size: int


class ArchiveImages(_Command):
    """The command that removes deleted images from the state once the archive file `serial` holds them.

    `checksums` has the CRC-32 of each image's tombstone and history, in the order of `numbers`.
    """

    op: Literal["archive_images"]
    serial: int
    numbers: list[int]
    checksums: NotRequired[list[int]]


class ExpireArchive(_Command):
    op: Literal["expire_archive"]
    serials: list[int]
    history_keep_s: int


class SetQuota(_Command):
    op: Literal["set_quota"]
    project: str
    images_max: NotRequired[int | None]
    bytes_max: NotRequired[int | None]


class SetMetadef(_Command):
    """The command that replaces a namespace of metadata definitions, or deletes it if `definition` is None.

    A `base_revision` must equal the revision of the namespace's last change; 0 requires that the namespace doesn't
    exist.
    """

    op: Literal["set_metadef"]
    namespace: str
    definition: dict[str, Any] | None
    base_revision: NotRequired[int | None]


class SetRule(_Command):
    """The command that replaces a replication rule, or deletes it if `rule` is None."""

    op: Literal["set_rule"]
    name: str
    rule: Rule | None


class ApplyRules(_Command):
    """The command for one step of two background jobs: applying the replication rules to existing images, and
    recomputing whether each server can be restored.
    """

    op: Literal["apply_rules"]


class ExpireKeys(_Command):
    """The command that deletes a bounded number of expired idempotency keys."""

    op: Literal["expire_keys"]


class ForgetServers(_Command):
    """The command that removes servers from the recovery report, until they get a new backup or a backup run reports
    them.

    `runs_of` is a zone from which no further backup run is expected.
    """

    op: Literal["forget_servers"]
    servers: list[ServerRef]
    runs_of: NotRequired[str]


class ReportServers(_Command):
    """The command that records the results of a zone's backup run for its servers.

    `last_run` is when the zone's last run ended, in microseconds.
    """

    op: Literal["report_servers"]
    zone: str
    findings: list[Finding]
    last_run: NotRequired[int]


class SetDoubts(_Command):
    """The command that records a zone's health report on its copies, and when its data stores were last scrubbed."""

    op: Literal["set_doubts"]
    zone: str
    doubts: Doubts
    verified: NotRequired[dict[str, int]]
    owners_range: NotRequired[OwnerRange]


class RecordDrill(_Command):
    """The command that records a drill: a trial restore of a server.

    `backup` is the UUID of the image that was booted in the zone. Without a `failure`, the drill has passed.
    """

    op: Literal["record_drill"]
    zone: str
    backup: str
    failure: str | None


class SetPlaces(_Command):
    """The command that records the IDs of the pool, bucket, container or directories of each data store of a zone."""

    op: Literal["set_places"]
    zone: str
    places: dict[str, list[str] | None]


class SetPrefetched(_Command):
    op: Literal["set_prefetched"]
    zone: str
    uuid: str
    location: NewLocation | None


class ReportHoldings(_Command):
    """The command that records which base images a zone holds, and why it lacks the others."""

    op: Literal["report_holdings"]
    zone: str
    holdings: Holdings


class OfferCopy(_Command):
    """The command with which a zone registers a copy again that the registry has lost, as after a restore.

    The image, its `home` zone and its other fields are as the zone last knew them. `replica` is the retention that a
    rule gave the copy. `deleted` means that the zone has seen the image's delete.
    """

    op: Literal["offer_copy"]
    zone: str
    image: dict[str, Any]
    number: int
    home: str | None
    listed_in: NotRequired[list[str] | None]
    backup_of: NotRequired[BackupOf]
    ownerless: NotRequired[bool]
    replica: NotRequired[Undeleted]
    deleted: NotRequired[bool]


class BeginEpoch(_Command):
    """The command that begins a new epoch after a recovery or restore of the registry.

    Image numbers continue no lower than `id_floor`, or by default at `id_offset` in the epoch's own range.
    """

    op: Literal["begin_epoch"]
    epoch: int
    id_floor: NotRequired[int | None]
    id_offset: NotRequired[int]


class RaiseLevel(_Command):
    op: Literal["raise_level"]
    level: int


class Atomic(_Command):
    op: Literal["atomic"]
    operations: list[AtomicOperation]


IMPORT_OPS = ("import_image", "withdraw_import", "finish_import")
"""The commands of a takeover from Glance."""

AtomicOperation = CreateImage | UpdateImage | DeleteImage | AllocateIds | RegisterZone
SessionCommand = CreateImage | UpdateImage | DeleteImage
"""The commands that the payload of a session operation can hold."""

Command = (
    CreateImage
    | UpdateImage
    | DeleteImage
    | ImportImage
    | WithdrawImport
    | FinishImport
    | ConfirmDeletions
    | OfferCopy
    | AllocateIds
    | OpenSession
    | GrantBlock
    | SealBlocks
    | SessionOperation
    | RegisterZone
    | RegisterGateway
    | SetZoneLease
    | RetireZone
    | RestrictZone
    | RecoverRestriction
    | RevokeCertificates
    | CompactChanges
    | AddArchiveFile
    | ArchiveImages
    | ExpireArchive
    | SetQuota
    | SetMetadef
    | SetRule
    | ApplyRules
    | ExpireKeys
    | ForgetServers
    | SetDoubts
    | RecordDrill
    | ReportServers
    | SetPlaces
    | SetPrefetched
    | ReportHoldings
    | BeginEpoch
    | RaiseLevel
    | Atomic
)
