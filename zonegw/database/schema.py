"""The stored schema of the gateway's database: every table, with the types of its keys and rows, and its purpose.

A `StoredTable` has its own name in the database. A `MetaTable` is a key prefix in the stored table `meta`, and a
`MetaRow` is a single row there. A gateway ignores and replicates the rows of `meta` that it doesn't know.

Rows are stored as MessagePack, unless their type is `Raw` or `Empty`. A row that is declared as a tuple is read as a
list. Released names and prefixes never change. `ALL` lists the tables, for code that visits each of them.
"""

from collections.abc import Mapping
from typing import Final

from raftreg.model.restrictions import Restriction
from zonegw import records
from zonegw.database.import_job import Job
from zonegw.database.table import (
    AnyStoredTable,
    AnyTable,
    CompoundKey,
    DataKey,
    Empty,
    HashKey,
    MetaRow,
    MetaTable,
    NumberKey,
    Raw,
    StoredTable,
    Table,
    TextKey,
    UuidKey,
)

# Stored tables. A group's log identifies each by its position here, so add a new one at the end of this section.

META = StoredTable[bytes, Raw]("meta", "The rows of every MetaTable and MetaRow.", shared_as=object)
CATALOGUE = StoredTable[UuidKey, tuple[int, records.Image]](
    "catalogue",
    "The registry's version of each image, after the number of the bootstrap pass that stored it.",
    shared_as=list,
)
NUMBERS = StoredTable[NumberKey, Raw]("numbers", "The index from an image's number to its UuidKey.")
OVERLAY = StoredTable[UuidKey, records.OverlayRow](
    "overlay", "This zone's writes to an image that the catalogue does not show yet.", shared_as=dict
)
LISTING = StoredTable[CompoundKey, Empty](
    "listing", "The indexes for image lists: scope, sort code, value, creation time, UUID."
)
QUEUE = StoredTable[NumberKey, records.PendingWriteRow]("queue", "The pending writes, by queue position.")
RETAINED = StoredTable[NumberKey, records.RetainedRow](
    "retained", "Completed writes by queue position, kept in case a restored registry lacks them.", shared_as=dict
)
PARKED = StoredTable[NumberKey, records.ParkedRow]("parked", "The dead-letter queue, by queue position.")
UPLOADS = StoredTable[DataKey, records.UploadRow]("uploads", "The transfers that are writing image data.")
GARBAGE = StoredTable[DataKey, records.GarbageRow]("garbage", "Data in this zone that wait for their removal.")
CACHE = StoredTable[UuidKey, records.CachedImage](
    "cache", "The images that this machine has cached or pinned, or is to fetch.", convert_to=records.CachedImage
)
FAR_GARBAGE = StoredTable[DataKey, records.FarGarbageRow](
    "far_garbage", "Data that this zone has uploaded to another zone, and must delete there."
)
DEPOSITS = StoredTable[DataKey, records.RemoteUploadRow](
    "deposits", "Uploads from other zones to which no image of the catalogue refers."
)
STAGED = StoredTable[UuidKey, records.StagedRow]("staged", "Each image's data that wait for their import.")
IMPORTS = StoredTable[UuidKey, Job]("imports", "The jobs of image imports, by their ID.", convert_to=Job)
DELETED = StoredTable[UuidKey, Empty]("deleted", "Deleted images, whose UUIDs can't be used again.")
OUTSIDE = StoredTable[UuidKey, Empty](
    "outside", "Other tenants' images that stay in the catalogue only for this zone's writes to them."
)
FOLDED = StoredTable[CompoundKey, Empty](
    "folded", "The pending writes that the overlay has merged: UUID, queue position."
)
PARKED_IMAGES = StoredTable[CompoundKey, Empty](
    "parked_images", "The index of parked writes by image: UUID, queue position."
)
RENUMBERED = StoredTable[NumberKey, records.RenumberedRow](
    "renumbered", "Images that lost their number when their create was retried, by that number."
)
USAGE = StoredTable[HashKey, tuple[int, int | str]](
    "usage", "Each project's number of images, and their bytes; as a string from 2**64 on.", shared_as=list
)
UNSEEN = StoredTable[UuidKey, records.UnseenRow](
    "unseen", "Images and copies with data here that the registry does not list."
)
CONFIRMATIONS = StoredTable[NumberKey, Raw](
    "confirmations", "Removals of data to confirm, by image number; with the UuidKey if the removal is revocable."
)
GRAVES = StoredTable[UuidKey, records.TrashRow]("graves", "The trash: deleted images whose data are retained.")
GRAVES_DUE = StoredTable[CompoundKey, Empty]("graves_due", "The index of the trash by expiry: `due_ms`, UUID.")
OWNERS = StoredTable[DataKey, records.OwnerRow]("owners", "The image that owns each piece of data in this zone.")
TOKENS = StoredTable[HashKey, records.SeenToken]("tokens", "Keystone's last validation of each token.")
TOKENS_DUE = StoredTable[CompoundKey, Empty]("tokens_due", "The index of tokens by expiry: time, token's hash.")
QUARANTINE = StoredTable[CompoundKey, records.QuarantineRow](
    "quarantine", "Records that can't be processed: source, zero byte, original key."
)
METADEFS = StoredTable[TextKey, records.StoredMetadef]("metadefs", "The metadata definitions, by namespace.")
GARBAGE_COPIES = StoredTable[CompoundKey, Empty](
    "garbage_copies", "Deleted data that a gateway of the group may still have: gateway, store, data key."
)

# This machine. These rows stay in its own database when it joins a group.

FORMAT = MetaRow[int](b"format", "The format of the database.")
IDENTITY = MetaRow[records.FileIdentity](
    b"identity", "What distinguishes the database's file from a copy. An empty map marks a copy."
)
# This row is separate because IDENTITY is compared as a whole.
FILE_SYSTEM = MetaRow[int | None](b"identity.file_system", "The ID of the file system that holds the database.")
STORE_IDS = MetaTable[TextKey, str | None](b"data_store.", "The ID of each data store's directory, by store name.")
# This key has the prefix of STORE_IDS, which is safe because no store's name has a dot.
STORE_ADDRESSES = MetaRow[tuple[records.StoreAddresses | None, records.StoreAddresses | None]](
    b"data_store..addresses", "The data stores' addresses at the last start, and before their latest change."
)
IN_GROUP = MetaRow[bool](b"group", "Set if this machine belongs to a group.")
GROUP_FOUNDING = MetaRow[bool](b"group.founding", "Set while a single gateway bootstraps a group.")

# The changefeed.

FEED_POSITION = MetaRow[records.Position](b"feed.position", "The position up to which all changes are applied.")
FEED_PASS = MetaRow[int](b"feed.pass", "The number of the latest bootstrap pass.")
FEED_EPOCH_PASS = MetaRow[int](b"feed.epoch_pass", "The bootstrap pass that replaces the images of another epoch.")
FEED_COMPLETE_AT = MetaRow[dict[str, float]](
    b"feed.complete_at", "When the catalogue was last known to be complete, in seconds, by clock."
)
BULK_COPY = MetaRow[records.BulkCopyProgress](
    b"feed.copy", "The progress of an unfinished bulk copy.", convert_to=records.BulkCopyProgress
)
TENANTS = MetaRow[records.TenantsRow](b"feed.tenants", "The tenants whose images the catalogue holds.")
LEARNT_PROJECTS = MetaTable[HashKey, tuple[str, bool]](
    b"feed.project.", "Each project that is loaded on demand, and whether the catalogue holds its images."
)
LEARNT_SIZE = MetaRow[tuple[int, int]](b"feed.projects", "The number of LEARNT_PROJECTS, and their IDs' bytes.")
LEARNT_CLOCK = MetaRow[float](b"feed.connected_s", "For how many seconds LEARNT_USES was kept while connected.")
LEARNT_USES = MetaTable[HashKey, float](b"feed.used.", "LEARNT_CLOCK at the last use of each of LEARNT_PROJECTS.")
METADEFS_COMPLETE = MetaRow[Empty](b"metadefs.complete", "Set if all namespaces were read since the last bootstrap.")
HISTORY_LOST = MetaRow[records.Position](b"history_lost", "A position that the registry has lost within an epoch.")
HISTORY_CLUSTER = MetaRow[tuple[int, str]](b"history_cluster", "An epoch, and the registry's cluster ID in it.")

# The registry's settings and zones, as last known.

FEATURE_LEVEL = MetaRow[int](b"registry.level", "The registry's feature level.")
ZONES = MetaRow[dict[str, list[str]]](b"zones", "The URLs of the gateways, by zone.")
ZONES_DIGEST = MetaRow[tuple[str | None, bytes]](
    b"zones_digest", "The registry's digest of its list of zones, and the hash of the rows made from that list."
)
RETIRED_ZONES = MetaRow[list[str]](b"zones.retired", "The names of the retired zones.")
REVOCATION_BUCKETS = MetaTable[NumberKey, list[dict[str, object]]](
    b"revoked.bucket.",
    "The revocations of certificates by bucket, with the fields of `raftreg.credentials`' Revocation.",
)
REVOCATIONS_DIGEST = MetaRow[str](b"revoked.digest", "The digest of the revocations in REVOCATION_BUCKETS.")
RESTRICTIONS = MetaTable[TextKey, Restriction](b"restriction.zone.", "Each zone's restriction, by zone name.")
CATALOGUE_RESTRICTION = MetaRow[Restriction](
    b"restriction.catalogue", "The last restriction of this zone that the catalogue has matched."
)
BEFORE_NEW_LIST = MetaRow[records.Position](
    b"restriction.before", "The feed position before a list of projects that the catalogue doesn't match yet."
)
SPARED_CACHED = MetaTable[TextKey, bool](
    b"restriction.spared.", "Images whose cached data outlast a restriction, by UUID."
)
SHARED_PLACES = MetaRow[dict[str, dict[str, records.Place]]](
    b"places.shared", "The storage IDs of the zones that share storage, by zone and store."
)

# This zone.

RETIRED = MetaRow[records.Retired](b"retired", "Set if this zone is retired.")
BEGAN_EMPTY = MetaRow[records.BeganEmpty](b"began_empty", "Set if this database replaces a lost database.")
HOLDS_PUBLIC = MetaRow[bool](b"origin.holds_public", 'Set at the creation of the database, for "if-new".')
RUNNING_MS = MetaRow[int](b"running_ms", "For how many milliseconds gateways have run on this database.")
REGISTRY_TIME = MetaRow[float](b"registry_time", "A recent time of the registry, in seconds since 1970, for witnesses.")
TIMERS = MetaTable[CompoundKey, int](b"timer.", "RUNNING_MS at the start of each timer, by its purpose and key.")
UNIFIED_LIMITS = MetaRow[dict[str, dict[str, int]]](
    b"unified_limits", "Keystone's last known limits, by project and resource; the defaults under an empty project."
)
REVOKED_TOKENS = MetaTable[TextKey, bool](b"revoked_token.", "The static tokens that this zone refuses, by their ID.")
QUARANTINE_BYTES = MetaRow[int](b"quarantine.bytes", "The size of the records in QUARANTINE.")
QUARANTINE_DROPPED = MetaRow[int](
    b"quarantine.dropped", "How many images did not fit into QUARANTINE since the last resync began."
)
OUTBOX = MetaTable[CompoundKey, records.Event](
    b"outbox/", "Unconfirmed notifications: position of the latest write, sequence number.", convert_to=records.Event
)
OUTBOX_TOTALS = MetaRow[records.OutboxTotals](b"outbox", "The counters of OUTBOX.", convert_to=records.OutboxTotals)

# The write-ahead queue and its session.

ID_POOL = MetaRow[records.IdPoolRow](b"ids", "The ID blocks from which image numbers are issued.")
HIGHEST_POSITION = MetaRow[Raw](b"queue.highest", "The highest queue position ever assigned, as a NumberKey.")
QUEUE_SHARES = MetaTable[HashKey, tuple[int, int]](
    b"queue.share.", "Each project's number of pending writes, and the bytes of its pending and parked writes."
)
SESSION = MetaRow[records.SessionRow](b"session", "The state of the session with the registry.")
SESSION_LOSSES = MetaRow[list[records.SessionLoss]](b"losses", "The latest lost sessions.")
PRUNED = MetaRow[records.RetainedOperation](b"retained.pruned", "The last operation pruned from RETAINED.")
PRUNED_EARLIER = MetaRow[list[records.RetainedOperation]](
    b"retained.pruned_earlier", "The last pruned operation of each earlier session."
)
PARKING_JOBS = MetaRow[list[records.ImageJob | records.SessionJob]](b"parking", "The unfinished jobs that park writes.")
RETRY_JOB = MetaRow[records.RetryJob](b"retrying", "The progress of an unfinished bulk retry of parked writes.")
AUTHORS = MetaTable[UuidKey, list[records.AuthorRow]](
    b"authors.", "Who has set the registry's values of the images with pending or parked writes."
)
REWIND = MetaRow[records.RewindState](b"rewind", "The progress of requeuing writes for a restored registry.")
CAPPING = MetaRow[records.NewEpoch](b"capping", "The new epoch for which the access caps are yet to be stored.")
REOFFERS = MetaRow[list[records.Reoffer]](b"reoffers", "The summaries of the latest rewinds.")

# What is derived from the catalogue, or outlasts its images.

REPAIR_PASS = MetaRow[tuple[bytes, list[bytes]]](
    b"repair.pass", "The running repair of LISTING: its next key, and the UuidKeys of the dropped images."
)
TERM_INDEX = MetaRow[Raw](b"listing.terms", "Whether the terms in LISTING are complete, or how far their rebuild is.")
REPAIR_WAITING = MetaTable[UuidKey, Empty](b"repair.waiting.", "Dropped images that wait for a repair of LISTING.")
USAGE_RECOUNTS = MetaTable[HashKey, tuple[str, int, str]](
    b"usage.doubted.", "Each project's scheduled recount: last counted UUID, images, bytes in decimal."
)
MARKER_COUNT = MetaRow[int](b"marker.count", "How many images have left the catalogue.")
MARKERS = MetaTable[NumberKey, records.Marker](
    b"marker.s", "The pagination markers of removed images, by slot in a ring buffer."
)
MARKERS_BY_UUID = MetaTable[TextKey, int](b"marker.u", "The slot in MARKERS, by UUID.")
MARKERS_BY_NUMBER = MetaTable[NumberKey, int](b"marker.n", "The slot in MARKERS, by image number.")
FORMER_NAMES = MetaTable[CompoundKey, records.FormerName](
    b"former_name.", "Names that public images have recently lost: UUID as a string, name's hash."
)
SUPERSEDED = MetaTable[TextKey, bool](b"superseded.", "Images whose former name another image has taken, by UUID.")
WITHDRAWALS = MetaTable[TextKey, bool](b"withdrawal.", "Images that are deactivated in this zone only, by UUID.")
ROOT_DISKS_CHECKED = MetaRow[records.Position](
    b"root_disks_checked", "The feed position up to which backups were checked for what Nova would refuse."
)
ACCESS_CAPS = MetaTable[UuidKey, records.AccessCap](
    b"access_cap.", "The access to images that a restore of the registry must not widen."
)
DELETED_METADEFS = MetaRow[dict[str, tuple[str, int]]](
    b"metadefs.deleted", "By hashed name, the hashed owner and last change of deleted namespaces, the oldest first."
)
KEY_USERS = MetaTable[bytes, list[str]](
    b"key_users.", "Up to two images that have used an encryption key, by the 16 bytes of its ID."
)

# Backups of servers.

BACKUP_ORDER = MetaRow[int](b"backup-order", "The highest order value of this zone's backups.")
NEWEST_BACKUPS = MetaTable[HashKey, str](b"newest.", "The UUID of the backup created last, by owner and server.")
BACKUP_SERIES = MetaTable[UuidKey, Raw](b"newest-of.", "Each backup's key in NEWEST_BACKUPS, with its prefix.")
DELETED_POINT_COUNT = MetaRow[int](b"deleted-point.count", "How many recovery points were deleted.")
DELETED_POINT_SLOTS = MetaTable[NumberKey, Raw](
    b"deleted-point.s", "A ring buffer of the keys of DELETED_POINTS, with their prefix."
)
DELETED_POINTS = MetaTable[CompoundKey, tuple[int, str]](
    b"deleted-point.p", "The time and backup type of each deleted recovery point: server's hash, UUID."
)
FINDINGS = MetaTable[TextKey, records.FindingRow](
    b"findings.server.", "The result of the latest backup attempt, by server ID.", convert_to=records.FindingRow
)
FINDINGS_UNSENT = MetaTable[TextKey, bool](b"findings.unsent.", "Servers whose result the registry lacks.")
FINDINGS_UNLISTED = MetaTable[TextKey, bool](
    b"findings.unlisted.", "Servers that need a backup, of projects that this zone's restriction excludes."
)
FINDINGS_COUNT = MetaRow[int](b"findings.count", "The number of FINDINGS.")
FINDINGS_EPOCH = MetaRow[int](b"findings.epoch", "The registry's epoch to which FINDINGS_UNSENT refers.")
FINDINGS_RUN = MetaRow[int](b"findings.run", "When the last backup run ended, or the first began.")
FINDINGS_SENT_RUN = MetaRow[int](b"findings.sent_run", "The value of FINDINGS_RUN that the registry has.")

# Image data and their copies.

RECEIPTS = MetaTable[DataKey, int](b"receipt.", "The queue position of each recently finished transfer in a group.")
ATTEMPTS = MetaTable[TextKey, records.UploadAttempt](
    b"attempt.", "Uploads that may be retried truncated, by image UUID.", convert_to=records.UploadAttempt
)
CORRUPT_DATA = MetaTable[DataKey, str](
    b"damaged.", "The measured SHA-512 of corrupt data; an empty string if they are unreadable."
)
UNDELETED_AS = MetaTable[NumberKey, str](
    b"undeleted_as.", "The UUID of the image that an undelete has created, by the deleted image's number."
)
RETAINED_USAGE = MetaTable[HashKey, tuple[int, int, int]](
    b"kept.sums.", "Each project's retained copies: their number, their bytes, and the bytes of last copies."
)
LOST_ZONES = MetaRow[list[str]](b"kept.lost_zones", "The unreachable zones whose last copies clients may read.")
REVOKED_REMOVALS = MetaRow[int](b"kept.revoked", "How often a purged copy had to be retained after all.")
TRASH_RECONCILED = MetaRow[list[int]](
    b"kept.recovered", "Bootstrap pass, session ordinal and REVOKED_REMOVALS when the trash last matched the registry."
)
PREFETCHED = MetaTable[TextKey, records.PrefetchedRow](b"prefetched.", "This zone's prefetched copies, by UUID.")
BACKLOG = MetaTable[CompoundKey, bool](
    b"replicate.", "Copies that replication rules require here: source's hash, series' hash, creation time, UUID."
)
COPY_TOTALS = MetaRow[tuple[int, int, int]](
    b"copies.totals", "The copies from other zones: their number, their bytes, and the bytes received for them."
)
SCRUB_DISKS = MetaRow[records.ScrubPosition](b"scrub.disks", "The progress of the scrub of this machine's disks.")
SCRUB_SHARED = MetaRow[records.ScrubPosition](b"scrub.shared", "The progress of the scrub of the shared stores.")
SCRUB_VERIFIED = MetaTable[TextKey, dict[str, int]](
    b"scrub.verified.", "When each store was last verified, by gateway of the group."
)

# Deduplication. The parts of a compound key are strings, with a dot between them.

MANIFESTS = MetaTable[DataKey, records.ManifestRow](
    b"dedup.key.", "The state of each manifest.", convert_to=records.ManifestRow
)
DEDUP_USAGE = MetaTable[TextKey, records.DedupUsage](
    b"dedup.store.", "The totals of each store, by its name.", convert_to=records.DedupUsage
)
DEDUP_PASSES = MetaTable[TextKey, tuple[int, int]](
    b"dedup.pass.", "The end of each store's last full pass, and the manifests removed since."
)
CHECKPOINTS = MetaTable[CompoundKey, tuple[str, int]](
    b"dedup.checkpoint.", "The manifest's key and time from which an unfinished copy resumes: store, UUID."
)
CORRUPT_CONTAINERS = MetaTable[CompoundKey, bool](
    b"dedup.damaged.", "Packs and manifests that a gateway has found corrupt or missing: store, ID."
)
DELETED_MANIFESTS = MetaTable[CompoundKey, bool](
    b"dedup.deleted.", "Manifests that garbage collection must remove: store, ID."
)
UNINDEXED_MANIFESTS = MetaTable[CompoundKey, bool](
    b"dedup.unindexed.", "Manifests that garbage collection must read, since PACK_USES lacks them: store, ID."
)
DUE_PACKS = MetaTable[CompoundKey, bool](
    b"dedup.due.", "Packs that may have unused chunks, for the next garbage collection: store, ID."
)
DEFERRED_PACKS = MetaTable[CompoundKey, bool](
    b"dedup.deferred.", "Packs that may have unused chunks, for the next full pass: store, ID."
)
PACK_USES = MetaTable[CompoundKey, bool](
    b"dedup.used.", "The families of manifests that use an upload's packs: upload, family."
)
FAMILY_MEMBERS = MetaTable[CompoundKey, bool](b"dedup.family.", "The manifests of each family: family, data key.")
MANIFEST_SERIES = MetaTable[CompoundKey, bool | bytes](
    b"dedup.series.", "The index of manifests by time, some with samples: series, creation time, UUID, data key."
)
PACK_GENERATIONS = MetaTable[CompoundKey, tuple[int, str]](
    b"dedup.generation.", "The generation reserved for a pack's rewrite, and its slots in hex: store, pack."
)

# The takeover from Glance. A UUID in a key is in lower case.

GLANCE_COPIES = MetaTable[TextKey, records.Location](
    b"glance.copy.", "The latest copy of an image's data from Glance, by UUID."
)
GLANCE_ACCEPTED = MetaTable[TextKey, list[str | None]](
    b"glance.accepted.", "Glance's `checksum` and `os_hash_value` that an operator has declared wrong, by UUID."
)
GLANCE_NAMESPACES = MetaTable[TextKey, bytes](
    b"glance.namespace.", "The SHA-256 of each imported namespace of metadata definitions, by its name."
)
GLANCE_FINISHED = MetaRow[int](b"glance.finished", "When `zonegw glance finish` ran.")

# Migrations. Only `zonegw.migrations` uses these rows.

MIGRATIONS = MetaRow[list[str]](b"migrations", "The names of the migrations that the database has completed.")
ADOPTION = MetaRow[Raw](
    b"owners.adopted", "The progress of the migration that fills OWNERS: one byte for the table, then its next key."
)
BACKLOG_SEARCHED = MetaRow[bool](b"replicas.searched", "Set once the catalogue was searched for required copies.")
USAGE_COUNTED = MetaRow[Empty](b"usage.kept", "Set once USAGE includes all images.")
REVOCATIONS = MetaRow[list[dict[str, object]]](b"revocations", "Revocations to move to REVOCATION_BUCKETS.")

ALL: Final[tuple[AnyTable, ...]] = tuple(
    table for table in globals().values() if isinstance(table, Table) and table is not META
)
"""Every table that is declared above, with the parts of `meta` in place of META."""
STORED: Final[tuple[AnyStoredTable, ...]] = (META, *(table for table in ALL if isinstance(table, StoredTable)))
"""The stored tables, in the order of their codes in a group's log."""

LOCATIONS: Final[Mapping[AnyTable | str, tuple[str, bytes, bytes | None]]] = {
    **{table: (table.name, table.prefix, table.end) for table in (META, *ALL)},
    **{table.name: (table.name, b"", None) for table in STORED},
}
"""The `name`, `prefix` and `end` of each table, for the implementations of `store.Txn`.

A stored table's name is a key too, so that a test can read and corrupt bytes by name. mypy rejects that elsewhere.
"""
