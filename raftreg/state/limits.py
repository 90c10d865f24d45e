"""The limits of commands and of the replicated state.

They affect the results of apply, so they are part of the stored format, and not settings: with different limits, the
states of two peers would differ. Raising a limit needs a feature level; lowering one is not possible.
"""

from raftreg.model import access
from raftreg.state.validators.values import NUMBER_MAX

# -- strings --
ACTOR_CHARS_MAX = 255
ACTOR_ROLES_MAX = 64
ENDPOINT_CHARS_MAX = 255
CAPABILITIES_BYTES_MAX = 4096

# -- commands --
IDEMPOTENCY_KEY_BYTES_MAX = 128
ATOMIC_OPERATIONS_MAX = 512
IDS_PER_COMMAND_MAX = 65_536
# 24 hours at 190 creates per second. A lost block wastes as many numbers.
BLOCK_SIZE_MAX = 1 << 24
# Several payloads share a log entry of 1 MiB.
PAYLOAD_BYTES_MAX = 512 * 1024
# Levels of lists and maps in a payload. A valid one has 3; msgpack gives up at about 1000, depending on its build.
PAYLOAD_DEPTH_MAX = 32
HASH_BYTES = 16
MARK_CHARS_MAX = 200
# Each epoch has a range of this many numbers, so that no two epochs issue the same number. 2^53 numbers are enough for
# EPOCH_MAX epochs, and no cloud uses up 4 * 10^12 numbers.
EPOCH_IDS = 1 << 42
EPOCH_MAX = (NUMBER_MAX + 1) // EPOCH_IDS
# With `id_floor`, a new epoch continues in an older range, and skips at least this many numbers: the previous epoch may
# have granted one block of the largest size that the restored state lacks.
EPOCH_IDS_SKIPPED = 1 << 24
# The most numbers that a new epoch skips in addition when a gateway reports a higher number: four blocks of the largest
# size, or 3 % of 2^31.
FLOOR_RAISE_MAX = 1 << 26

# The longest backward step of the leader's clock that the state's clock ignores, so that times keep rising. It is twice
# the skew that two leaders can have without an alarm (`raftreg.raft.clock_skew`). A longer step means that the clock
# was wrong before.
CLOCK_BACK_IGNORED_US = 10 * 1_000_000
# The most by which one entry makes idempotency keys older, whatever its time. Without entries, no key needs to expire.
CLOCK_STEP_MAX_US = 600 * 1_000_000
# The number of recent operations whose results a session stores, so that they can be retried.
SESSION_WINDOW = 256
# The window while a gateway has several batches in flight: 2,000 writes per second over a link of 500 ms.
SESSION_WINDOW_AHEAD = 1024
# Unacknowledged updates of the same image that one session operation may follow. Apply reads the result of each.
FOLLOWS_MAX = 64
# Retired zones don't count.
ZONES_MAX = 10_000
GATEWAYS_PER_ZONE_MAX = 64
# How long a zone keeps a gateway that doesn't register. By then, a certificate that nothing has renewed has expired.
UNUSED_GATEWAY_KEPT_US = 3 * 365 * 86_400 * 1_000_000
# How long it keeps a revoked gateway, which may get a new certificate, and whose sessions an operator may look into.
REVOKED_GATEWAY_KEPT_US = 30 * 86_400 * 1_000_000
# Names with revoked certificates. Revocations are permanent: 5,000 zones that each give up a name every three years
# reach 50,000 in the 30 years of an authority. Each takes 130 bytes in every peer and gateway.
REVOKED_NAMES_MAX = 65_536
# An ECDSA signature in DER has up to 139 bytes.
SIGNATURE_BYTES_MAX = 160
REVOCABLE = ("peer", "observer", "gateway", "client", "operator")
REVOCABLE_WITH_ACCESS = (*REVOCABLE, *access.ROLES.values())
# Live blocks of one session. A new one beyond that seals the oldest.
BLOCKS_PER_SESSION_MAX = 64
# Sessions of one gateway that are stored. An older one is recognised by its acknowledged sequence.
SESSIONS_PER_GATEWAY_MAX = 64
# An hour more than the age up to which the API accepts a key, since clocks differ and jump.
IDEMPOTENCY_RETENTION_US = 25 * 3600 * 1_000_000
IDEMPOTENCY_ROWS_MAX = 20_000_000
# A reserve for operators or ID blocks holds this fraction of the rows: two commands a second, day and night.
IDEMPOTENCY_RESERVE_DIVISOR = 100
# Expired rows that the command `expire_keys` deletes, which takes about 10 ms.
IDEMPOTENCY_EXPIRE_MAX = 1000
# Expired rows that each command with a key deletes, so that the table shrinks faster than it grows.
IDEMPOTENCY_PRUNE_MAX = 2
# Deletions that one command confirms, which takes a fraction of a millisecond.
CONFIRMATIONS_MAX = 512
# The most servers that one command forgets, and the most unreadable retained copies in a zone's health report.
SERVERS_MAX = 256
# Projects that one command can report as unable to log in to a zone.
OWNERS_MAX = 1000
# Data stores of a zone whose places (pool, bucket, container or directory) are recorded.
STORES_MAX = 256
# IDs of one data store's place. A store with several directories has several IDs.
PLACE_IDS_MAX = 64
# Changes that one command removes. The proposer repeats it until the floor is reached.
COMPACT_ROWS_MAX = 1000
# A compaction command also stops after this many bytes, since it reads and hashes each row. That is twice the size of
# COMPACT_ROWS_MAX typical changes.
COMPACT_BYTES_MAX = 2 * 1024 * 1024
# Rows that one command migrates to the next feature level. The proposer repeats it until the last row.
MIGRATION_ROWS_MAX = 1000
# Images that one step of a zone's retirement reads and may change: a quarter of what an entry of updates may change.
RETIREMENT_IMAGES_MAX = 256
# A retirement step also stops after reading this many bytes of images, since it writes each image twice.
RETIREMENT_BYTES_MAX = 1024 * 1024
# Entries in the attribute versions of one image. The oldest are merged beyond that, and when the image is too large.
ATTRIBUTE_VERSIONS_MAX = 256
