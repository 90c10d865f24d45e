"""The highest feature level of this release, and the levels of features that both registry and gateways depend on.

The level of each command is in `raftreg.state.commands`.
"""

FEATURE_LEVEL = 8
"""The highest feature level that this release supports. The registry's level can't be raised above what a live gateway
supports.
"""

FEATURE_LEVEL_MIN = 8
"""The lowest feature level at which this release runs."""

WIDE_IMAGES = 4
"""The level from which images have the larger limits that Glance accepts, and the field `listed_in`."""
LATE_HASHES = 4
"""The level from which a zone can add hashes to an image whose data were registered without being read."""
PIPELINED_BATCHES = 4
"""The level from which a gateway can send a batch of writes before earlier batches are acknowledged."""
SERVERS = 5
"""The level from which the registry tracks Nova servers, their backups and the zones' retained copies."""
PLACES = 5
"""The level from which zones report the IDs of the storage behind their data stores."""
OFFERS = 6
"""The level from which a zone can register a copy again that the registry has lost."""
SCRUB_REPORTS = 6
"""The level from which zones report when each data store was last scrubbed."""
RECOVERY_POINTS = 6
"""The level from which a recovery point can have several disks, and zones report their backup runs."""
BASE_IMAGES = 6
"""The level from which zones register prefetched copies, and report which base images they hold."""
PIPELINED_UPDATES = 7
"""The level from which a gateway can send a write before earlier updates of its image are acknowledged."""
BUILD_VERDICTS = 7
"""The level from which zones report withdrawn builds of public images, and why they do or don't serve an earlier build
in place of a new one.
"""
PARTIAL_POINTS = 7
"""The level from which a recovery point that lacks a failed disk replaces no last copy of a complete one."""
LINEAGE = 7
"""The level from which the server report links each restored server to the servers that it came from."""
RESTRICTIONS = 7
"""The level from which an operator can restrict a zone to a list of projects."""
LIST_DIFFERENCES = 8
"""The level from which a restricted zone reads its images through the indexes, and only the difference of a new
list.
"""
KEY_SHARES = 8
"""The level from which each certificate has its own share of the idempotency keys."""
NOVA_REFUSALS = 8
"""The level from which gateways mark a backup that Nova would refuse to download, and its server is not safe."""
UNLISTED_FAILURES = 8
"""The level from which a restricted zone can report the failed backup of its server whose project is not listed."""
DELETED_BACKUPS = 8
"""The level from which the registry sums the backups of deleted servers, and releases a deleted server's last copies
even if its final backup lacks a disk.
"""
OWNER_PAGES = 8
"""The level from which a zone can report any number of projects that can't log in there, in several commands."""
PROJECT_USE = 8
"""The level from which every gateway of a group reports the projects that it serves, so idle ones can be forgotten."""
HOLDS = 8
"""The level from which the registry refuses to delete a held backup, and exempts a rollback's backups from quotas."""
MANY_REVOCATIONS = 8
"""The level from which the certificates of more than 1,024 names can be revoked."""
DEAD_GATEWAYS = 8
"""The level from which revoked and long unused gateways are removed from their zones, with their sessions."""
UNCOUNTED_RETIRED_ZONES = 8
"""The level from which retired zones count neither against the limit of zones, nor for the size of a cloud."""
