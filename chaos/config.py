"""Constants of the chaos suite: size limits, timeouts, and the parameters of faults."""

# On loopback, the proxy responds to a control request at once, unless it hangs.
CONTROL_TIMEOUT_S = 10.0
# Toxiproxy removes a toxic only after it has passed on what the toxic holds, and waits up to 5 s for each chunk. It
# gives up on a request after 25 s, and a link has a toxic in each of two directions.
TOXIC_REMOVAL_TIMEOUT_S = 60.0
# Data that a proxy holds for a slow receiver or a delay. With more, the sender waits as on a real link.
PROXY_CHUNK_BYTES_MAX = 64 * 1024
PROXY_CHUNKS_HELD_MAX = 256
# A throttled link sends its data in pieces of this duration, so that they flow evenly.
PROXY_MOMENT_S = 0.02
# A proxied cluster of five voters and four gateways has 64 links.
PROXY_LINKS_MAX = 256
PROXY_CONNECTIONS_PER_LINK_MAX = 1024
PROXY_CONNECT_TIMEOUT_S = 10.0
# A longer delay is equivalent to a cut.
LATENCY_MS_MAX = 60_000
# Ends a `flap` that its caller has forgotten.
FLAP_CUTS_MAX = 10_000

# One event is a line of a few hundred bytes; a run of the demo has a few thousand.
HISTORY_EVENTS_MAX = 5_000_000
HISTORY_LINE_BYTES_MAX = 1024 * 1024
# The start of an error message says enough to understand a failed request.
HISTORY_MESSAGE_CHARACTERS_MAX = 200
# All violations are counted, but only as many descriptions are kept as fit on a screen.
PROBLEMS_SHOWN_MAX = 20
# The size limit of the linearizability search for one image. Twelve clients whose writes return no version make 2^12
# configurations; a hundred times as many take seconds and 100 MB.
CONFIGURATIONS_MAX = 400_000
# The search prunes operations of unknown outcome after this many completions: often enough to keep them few, seldom
# enough to cost little.
UNKNOWN_REVIEW_EVERY = 16
# How many operations before a violation are searched for the point at which its response was last possible.
WINDOW_MAX = 64
# Possible states listed in a violation's description; more don't help to understand it.
STATES_SHOWN_MAX = 3

# The response time limit of a partitioned gateway, which serves from its own disk. It allows for a busy machine.
PARTITIONED_RESPONSE_MAX_S = 5.0
# HTTP status of refusals that the client has caused: the gateway works.
CLIENT_ERROR_STATUSES = (400, 403, 404, 409, 410, 413)
# A restarted process listens within this time on a busy machine.
START_MAX_S = 20.0
# Staleness is reported in rounded milliseconds.
CLAIM_ROUNDING_S = 0.001

# A report stays below a few megabytes, however long the run was.
REPORT_BUCKETS_MAX = 240
REPORT_BUCKET_MIN_S = 0.1
REPORT_CLIENTS_MAX = 64
REPORT_FAULTS_MAX = 200
REPORT_VIOLATIONS_MAX = 5
REPORT_VALUE_CHARACTERS_MAX = 400

# A recorded LMDB file of a test has tens of megabytes; it is rebuilt in memory.
RECORDED_FILE_BYTES_MAX = 1024 * 1024 * 1024
# LMDB writes at most 64 pages at once.
RECORDED_WRITE_BYTES_MAX = 64 * 1024 * 1024
COMPILE_TIMEOUT_S = 120.0

# A command starts Python and sends requests to a cluster that may be busy.
COMMAND_TIMEOUT_S = 60.0
# Every peer reads all its rows at a limited rate: a minute for the data of half an hour.
SCRUB_MAX_S = 300.0
# The duration of a fault: longer than an election timeout, and than a zone needs to notice a partition.
FAULT_MIN_S = 1.5
FAULT_MAX_S = 5.0
# The pause between two faults, in which clients get some ordinary responses.
CALM_MIN_S = 1.0
CALM_MAX_S = 3.0
# Below, at and above an election timeout (0.3 to 0.6 s), in each direction.
FAULT_LATENCIES_MS = (20, 150, 500)
# Less than a leader sends under load, and hardly enough for heartbeats.
FAULT_BANDWIDTHS_KIB_PER_S = (8, 64, 256)
# Sync delays from a busy disk to one that makes a tick longer than an election timeout. All are far below the limit
# that ends a process (10 s).
FAULT_SYNC_DELAYS_MS = (30, 150, 700)
# Within the validity of certificates in both directions, and beyond every timeout.
FAULT_CLOCK_OFFSETS_S = (-3600, -30, 30, 3600)
# Beyond the time for which results of idempotency keys are stored, and within the validity of certificates.
FAULT_CLOCK_AHEAD_DAYS = (2, 30, 400)
# Enough space for a run's LMDB environment. The disk's image file only grows by what is written.
SMALL_DISK_BYTES = 1024 * 1024 * 1024
# Enough space for the image data of a long run too.
POWER_LOSS_DISK_BYTES = 8 * 1024 * 1024 * 1024
# Enough to test whether a small disk can be mounted.
SMALL_DISK_BYTES_MIN = 8 * 1024 * 1024
# Free space on a "full" disk: half of what peers and gateways keep free (limits.disk_reserve_bytes), or none.
FULL_DISK_BYTES_LEFT = (128 * 1024 * 1024, 0)
# Limits of a link's throughput.
BANDWIDTH_KIB_PER_S_MIN = 1
BANDWIDTH_KIB_PER_S_MAX = 1024 * 1024
# Even on a busy machine, a cluster recovers much sooner. A cluster that takes longer is reported.
RECOVERY_MAX_S = 60.0
# The share of a default run's time that random faults get at least, however long the core situations took.
RANDOM_FAULTS_SHARE_MIN = 1 / 3
# After a violation, zones get only this long to drain, because the run has failed anyway.
DRAIN_AFTER_VIOLATION_MAX_S = 20.0
# Time for the end of a run: the last fault heals, clients end, queues drain, states are read and compared.
GRACE_S = 480.0
# The part of GRACE_S in which zones drain their queues. Writes of one image are sent in separate batches.
DRAIN_MAX_S = 180.0
# Backups that a zone on a packet-level link buffers: several batches, and more than a slow link carries in seconds.
BACKLOG_BACKUPS = 300
# The most time that these backups may add to a run. The checker's limit is lower.
BACKLOG_MAX_S = 900.0
# The most time that the core situations may add to a run. They take about 25 s on two idle cores.
CORE_MAX_S = 300.0
# One round of all faults takes up to ten minutes on two idle cores.
ROUND_MAX_S = 1200.0
# The interval for polling the status of a cluster's processes.
POLL_S = 0.1
# The interval for polling all files of a group.
FILES_POLL_S = 1.0
# The timeout of a client's request: longer than an election, and no longer than FAULT_MAX_S.
REQUEST_MAX_S = 5.0
# A client's pause between requests. Two cores run the cluster, its proxy and all clients, and must not be saturated.
CLIENT_PACE_S = 0.05
# The most images that one client of the workload `set` creates, so that reading all of them at the end stays short.
IMAGES_PER_CLIENT_MAX = 20_000
# A changefeed consumer disconnects after this time, and then resumes.
FEED_STRETCH_S = 1.0
# The most changefeed records in one operation, which must fit into one line of the history.
FEED_CHANGES_MAX = 2_000
# The most images with data that one client keeps, because the final checks download them.
IMAGES_WITH_DATA_MAX = 400
# Gateways of a zone that is a group, and how many of them keep each file (the default of group.copies).
GROUP_SIZE = 3
GROUP_COPIES = 2
# The ID block size if a zone stays partitioned: enough for hours, so that every create has a number for the checker.
ID_BLOCK_CUT_OFF = 500_000
# Blocks of image numbers so small that every zone uses several of them.
ID_BLOCK = 100
ID_RUNWAY_H = 0.02
# Gateways check for expired retention periods this often, so that a run sees the data being removed.
DELETIONS_POLL_S = 2
# A deleted backup without a copy stays for this long instead of a day, so that a run sees its data being removed too.
BACKUPS_DELAY_S = 8
# Peers keep so little log that one which was down gets a snapshot.
LOG_KEEP_ENTRIES = 200
# A peer with a full disk forgets old changes. Here it keeps them, because the checker reads all.
CHANGES_KEEP_FULL_ROWS = 1_000_000
