"""[limits] of zonegw.toml: a gateway's configurable limits and timeouts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta

from raftreg.service.capacity.defaults import DiskKeys
from raftreg.service.listener_limits import ListenerLimits
from raftreg.service.settings import Amount, Count

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30
DISK_KEYS = DiskKeys("store_soft_limit_bytes", "store_map_size_bytes")

# The registry remembers 256 results of a session. The handshake names the last acked operation, so that one must stay
# remembered beside a batch whose response was lost; otherwise the session would count as diverged.
SESSION_WINDOW_MAX = 255
# The registry's limits for an image: the length of a name or tag; the number of locations; the number of tags, of
# properties and of members; and the total size of properties and tags.
NAME_MAX_CHARS = 255
ITEMS_MAX = 128
WIDE_ITEMS_MAX = 1024
WIDE_METADATA_MAX_BYTES = 256 * KIB


def _at_most(most: int) -> Meta:
    return Meta(ge=1, le=most, description=f"a whole number from 1 to {most}, since the registry accepts no more")


@dataclass(frozen=True, slots=True)
class Limits(ListenerLimits):
    """A gateway's configurable limits and timeouts. The name of a size or time includes its unit.

    The event loop serves no request while a transaction or a batch of rows is processed. That is why the batches here
    are small.
    """

    # LMDB environment and disk.
    store_map_size_bytes: Count = 16 * GIB
    """Size of the metadata store's LMDB map. It is sparse and far above `store_soft_limit_bytes`, so that it never
    fills. If unset, it is the largest of the default, the disk's size (up to 768 GiB), and twice the soft limit.
    """
    store_soft_limit_bytes: Count = 8 * GIB
    """Size of the metadata store above which writes that add metadata are refused. If unset, it is the default or 33 %
    of the disk (up to 256 GiB, and to half of `store_map_size_bytes`), whichever is larger.
    """
    store_reserve_bytes: Count = 64 * MIB
    """Extra space in the metadata store, above the soft limit, for writes that must still succeed, such as deletes, the
    registry's acks and changefeed updates.
    """
    disk_reserve_bytes: Count = 256 * MIB
    """Free disk space below which writes that add data are refused. A full disk would stop the process."""

    # Identity.
    tokens_max: Count = 100_000
    """Maximum number of Keystone tokens that are stored for use during a Keystone outage. Those that expire first are
    dropped first. Each takes 0.3 KB.
    """
    tokens_cached_max: Count = 10_000
    """Maximum number of validated Keystone tokens that are cached in memory."""
    keystone_requests_max: Count = 64
    """Maximum number of concurrent token validations at Keystone. Further validations wait."""
    disk_ballast_bytes: Count = 8 * MIB
    """Size of a ballast file, which is deleted when other programs have filled the disk, so that deletes still work. A
    delete needs some tens of KiB."""
    scarce_part: Amount = 0.1
    """Fraction of the zone's capacity that is reserved, so that one project can't fill a zone that has no quotas. A
    project with more than half of all images, by number or size, can't use this last fraction of
    `store_soft_limit_bytes` or of the disk. Within the last fraction of the write queue, by writes and by bytes, each
    project must leave as much free as its own writes use.
    """
    scarce_disk_max_bytes: Count = 10 * GIB
    """Upper limit of the disk space that `scarce_part` reserves."""

    # Write queue and session.
    queue_depth_max: Count = 1_000_000
    """Maximum number of pending writes. The default lasts for a day at eleven writes per second. A pending create takes
    3.6 KB, an upload or update 1 KB.
    """
    queue_retain_h: Amount = 7 * 24
    """How long writes are retained after the registry has acknowledged them, to send them again to a restored registry.
    The oldest are dropped earlier beyond `queue_retain_max_writes`, or above 70 % of `store_soft_limit_bytes`.
    """
    queue_retain_max_writes: Count = 1_000_000
    """Maximum number of acknowledged writes that are retained, to send them again to a restored registry."""
    image_writes_max: Count = 10_000
    """Maximum number of one image's updates that the registry has not accepted yet. The default allows one a minute for
    a week. It is limited because an operator's retry handles dependent updates in one transaction.
    """
    park_batch_max: Count = 100
    """Maximum number of writes that are parked, or retried, in one batch. The default takes well below 100 ms."""
    renumbered_max: Count = 100_000
    """Maximum number of remembered images that lost their image number when their parked create was retried. `zonegw id
    status` shows the last ones.
    """
    rewind_batch_max: Count = 100
    """Maximum number of retained writes that one transaction puts back into the queue after a registry restore has lost
    them.
    """
    prune_batch_max: Count = 256
    """Maximum number of rows that a cleanup task handles in one batch, such as expired retained writes or entries of
    the trash.
    """
    session_window: Annotated[
        int,
        Meta(
            ge=1,
            le=SESSION_WINDOW_MAX,
            description=f"a whole number above 0 and at most {SESSION_WINDOW_MAX}, since "
            "the registry remembers no more results",
        ),
    ] = SESSION_WINDOW_MAX
    """Maximum number of pending writes in one request to the registry; fewer are sent on a slow link. Up to four
    requests are in flight.
    """
    turn_rows_max: Count = 2
    """Number of changefeed entries that are processed in one batch before other work may run. A batch of acks is 8
    times as large, and a batch of this zone's own changes 16 times. A default batch takes about a millisecond. A busy
    gateway runs several in a loop iteration.
    """
    commit_postponed_turns_max: Count = 32
    """Maximum number of loop iterations whose changefeed and acknowledgement work shares one commit, while no client
    waits for that commit.
    """
    drain_batch_max_bytes: Count = 512 * KIB
    """Size at which a batch of pending writes for the registry is closed; a larger write is sent alone. It must be
    below the registry's limit for request bodies.
    """

    # Image numbers.
    runway_h: Amount = 24
    """How long the gateway's ID blocks should last at the current rate of creates. They are refilled when half is
    used.
    """
    id_block_min: Count = 2_000
    """Lowest target for the gateway's supply of unused image numbers, and so the usual size of its first ID block. It
    must last until the rate of creates is known.
    """
    id_block_max: Count = 1_000_000
    """Largest ID block that is requested. The registry grants no larger one."""
    id_blocks_max: Count = 64
    """Maximum number of ID blocks that the gateway holds at once. It stops a fault from requesting blocks endlessly."""
    id_rate_window_s: Amount = 3600
    """Time over which the rate of creates is averaged, so that a burst doesn't reserve numbers for a week."""
    id_burst_window_s: Amount = 20
    """Time over which the rate of creates is measured to detect bursts. `id_burst_s` applies to this rate."""
    id_burst_s: Amount = 120
    """How long the unused image numbers must last during a burst of creates. The default allows a few attempts to
    refill them from a registry that is slow or has no leader.
    """
    runway_warning_h: Amount = 4
    """Warning threshold for how long the unused image numbers will last at the current rate of creates."""
    id_low_share: Amount = 0.25
    """Warning threshold for the count of unused image numbers, as a fraction of `id_block_min`."""

    # Registry link.
    uplink_deadline_s: Amount = 5
    """How long a request to the registry is retried. Like all timeouts of the link, it grows with a long round trip,
    and doesn't interrupt a transfer that makes progress."""
    uplink_connect_s: Amount = 1
    """Timeout for connecting to a peer of the registry, after which another peer is tried. Connecting takes two round
    trips; on a slow link, the timeout is raised to six.
    """
    uplink_attempt_s: Amount = 2
    """How long a request to the registry may make no progress before another peer is tried. On a slow link, it is
    raised to six round trips.
    """
    heartbeat_interval_s: Amount = 0.5
    """Interval between heartbeats to the registry; it grows with many zones. It must be much shorter than the
    zone's lease.
    """
    retired_look_s: Amount = 2
    """How long background tasks may keep running after the gateway has learnt that its zone is retired. The registry
    refuses their requests anyway.
    """
    heartbeat_deadline_s: Amount = 1.5
    """Timeout of a heartbeat to the registry while the link is up. The default outlasts an election there. Two round
    trips are added for a new connection, but no more than this value. The timeout also grows with many zones, and is at
    least six measured round trips.
    """
    heartbeat_failures_max: Count = 2
    """Number of consecutive failed heartbeats to the registry after which the zone counts as degraded."""
    retry_delay_min_s: Amount = 0.2
    """Initial backoff delay after a failed request to the registry. Transfers and background tasks use it for their
    retries too.
    """
    retry_delay_max_s: Amount = 5
    """Maximum backoff delay between retries of requests to the registry, of transfers and of background work."""
    unreadable_answers_max: Count = 10
    """Maximum number of attempts to send a write for which the registry's response can't be parsed. The write is then
    parked, and the other writes are sent.
    """
    registry_wait_max_s: Amount = 30
    """How long a client's write waits for the registry's response, if it changes another zone's image or has
    `?wait=registry`.
    """

    # Changefeed and catalogue.
    feed_silence_max_s: Amount = 5
    """Time without any data after which the changefeed is reconnected. A long round trip extends it."""
    tenants_max: Count = 128
    """Maximum number of projects in `registry.tenants`. The registry accepts no more in one request."""
    tenants_query_max_bytes: Count = 7 * KIB
    """Maximum size of the query string that lists the projects of `registry.tenants` in a request to the registry."""
    confirmations_max: Count = 256
    """Maximum number of heartbeat responses that are remembered, to compute staleness, until the catalogue reaches
    their revision. The default covers two minutes.
    """
    quarantine_records_max: Count = 10_000
    """Maximum number of records that are quarantined because they can't be processed. Beyond it, unprocessable images
    from the registry are dropped and counted, until a resync reads them again.
    """
    quarantine_max_bytes: Count = 64 * MIB
    """Maximum total size of the contents of quarantined records. Beyond it, records are quarantined without their
    contents.
    """
    quarantine_reason_max_chars: Count = 500
    """Maximum length of the reason that is kept with each quarantined record."""
    zones_refresh_s: Amount = 30
    """Interval at which certificate revocations and the list of zones are read from the registry. While the changefeed
    is current, it delivers changes of zones, so the list is read only every 20th time.
    """
    revision_wait_max_s: Amount = 2
    """How long a request waits for the catalogue to reach a revision, such as the one that the client has seen in
    another zone and sends in X-Zonegw-Revision.
    """

    # Background tasks.
    task_restart_min_s: Amount = 1
    """Initial delay before a failed background task is restarted."""
    task_restart_max_s: Amount = 60
    """Longest pause before a failed background task is restarted. A task that has run for this time counts as healthy
    again."""

    # Requests and metadata.
    json_body_max_bytes: Count = 512 * KIB
    """Maximum size of a request's JSON body. The default is twice that of `metadata_max_bytes`, to allow for escaped
    characters.
    """
    json_body_max_s: Amount = 30
    """Longest time to receive a JSON body."""
    image_max_bytes: Count = 10 << 40
    """Maximum size of one image's data."""
    page_images_default: Count = 25
    """Number of images on a page of a list if the client sets no limit."""
    page_images_max: Count = 1000
    """Maximum number of images on a page of a list."""
    page_max_bytes: Count = 4 * MIB
    """Approximate maximum size of the image metadata on a page of a list. The remaining images follow through the
    `next` link. The Images API v1 has no such link, and refuses a larger page.
    """
    list_parameters_max: Count = 64
    """Maximum number of query parameters in a list request. Each filter is applied to every row that is read, while
    other clients wait.
    """
    list_scan_max: Count = 20_000
    """Number of rows that are scanned for one page of a filtered list. If the page has an image by then, it ends, and
    its `next` link continues the scan.
    """
    list_full_scans_max: Count = 50
    """Maximum number of scans, of `list_scan_max` rows each, to find the first image of a page, or to fill a page of
    the Images API v1, which has no `next` link. The default allows a million rows, about ten seconds.
    """
    deleted_uuids_max: Count = 1_000_000
    """Maximum number of deleted images' UUIDs that are remembered, so that they can't be reused. The default takes some
    tens of MiB.
    """
    list_turn_max_s: Amount = 0.001
    """Time slice for long work, such as an image list, after which other requests run. The default is about the
    duration of a small request.
    """
    lists_running_max: Count = 2
    """Number of long requests of one project, such as large lists, that advance together. Further ones wait."""
    list_chunk_rows: Count = 500
    """Number of database rows that a background task reads in one loop iteration."""
    list_group_max: Count = 5_000
    """Maximum number of images with an equal first sort key that a list request sorts in memory at once. Two pages are
    always allowed.
    """
    list_group_max_bytes: Count = 8 * MIB
    """Approximate maximum size of the image metadata that a list request sorts in memory at once. Twice
    `page_max_bytes` is always allowed.
    """
    name_max_chars: Annotated[int, _at_most(NAME_MAX_CHARS)] = NAME_MAX_CHARS
    """Maximum length of an image's name, of a property's name, and of the project ID of an owner or member."""
    tag_max_chars: Annotated[int, _at_most(NAME_MAX_CHARS)] = NAME_MAX_CHARS
    """Maximum length of a tag."""
    tags_max: Annotated[int, _at_most(WIDE_ITEMS_MAX)] = ITEMS_MAX
    """Maximum number of tags of an image."""
    members_max: Annotated[int, _at_most(WIDE_ITEMS_MAX)] = ITEMS_MAX
    """Maximum number of members of an image."""
    properties_max: Annotated[int, _at_most(WIDE_ITEMS_MAX)] = ITEMS_MAX
    """Maximum number of custom properties of an image."""
    property_value_max_bytes: Count = 64 * KIB
    """Maximum size of a custom property's value."""
    metadata_max_bytes: Annotated[int, _at_most(WIDE_METADATA_MAX_BYTES)] = WIDE_METADATA_MAX_BYTES
    """Maximum total size of an image's name, properties and tags."""
    patch_operations_max: Count = 300
    """Maximum number of operations in one JSON patch. The default is enough to replace all properties of an image by
    others.
    """
    requests_max: Count = 1024
    """Maximum number of concurrent writes to the Images API, not counting transfers of image data. Further writes
    wait.
    """
    v1_user_agents_max: Count = 32
    """Maximum number of user agents whose requests to the Images API v1 are counted separately in the metrics. The
    others are counted together.
    """
    shutdown_grace_s: Amount = 5
    """The most time that a stopping gateway gives its uploads, other requests and background work together. Uploads
    get 70 % of it. A gateway of a group first waits up to `group.drain_max_s`.
    """

    # Image data.
    data_chunk_bytes: Count = MIB
    """Size of the pieces in which image data are processed."""
    data_batches_max: Count = 16
    """Maximum number of batches of data that one upload to a filesystem store buffers until they are written and
    hashed.
    """
    data_store_max_bytes: Count = 1 << 60
    """Maximum size of a filesystem data store whose entry has no `max_bytes`."""
    file_call_max_s: Amount = 30
    """How long one call to the file system of a data store may take. After this time the call counts as hanging, as on
    NFS without its server, and the client gets 503.
    """
    file_sync_max_s: Amount = 300
    """Timeout for file system calls that take long on a busy disk: a sync, a delete, or a check of hundreds of files.
    It replaces `file_call_max_s` for them.
    """
    file_threads_max: Count = 16
    """Number of threads that the ordinary file system calls of one filesystem data store share; uploads and syncs have
    their own. While this many calls hang, no further calls are made.
    """
    data_cache_max_bytes: Count = 50 * GIB
    """Maximum size of the cache for image data of other zones, not counting pinned images."""
    data_pinned_max_bytes: Count = 50 * GIB
    """Maximum size of the pinned image data of other zones. It also limits the copies that `images.hold_public` makes.
    In Ceph, Swift or S3 all such copies count; in a filesystem store, only copies of images that a newer build has
    replaced.
    """
    prefetch_running_max: Count = 2
    """Maximum number of concurrent prefetches. The default is low, to leave network and disk bandwidth to clients."""
    prefetch_queue_max: Count = 1000
    """Maximum number of images that operators have queued for prefetching."""
    prefetch_delay_s: Amount = 10
    """Pause before `images.hold_public` fetches a new image. Tools set its name and properties after publishing it."""
    prefetch_scan_s: Amount = 300
    """Interval of scans for images to prefetch."""
    prefetch_retry_min_s: Amount = 5
    """Initial backoff delay after a failed prefetch. It grows up to a minute or `prefetch_scan_s`, whichever is
    shorter.
    """
    read_buffer_bytes: Count = 512 * KIB
    """Size of the receive buffer of a running upload. Bodies are read in pieces of up to twice this size."""
    refused_body_max_s: Amount = 60
    """How long the gateway keeps discarding the body of a refused request, so that the client can finish sending and
    see the error. Some uploads are read to their end instead, and may pause for this long.
    """
    uploads_max: Count = 256
    """Maximum number of concurrent uploads. One project gets at most half of these slots. Further uploads wait."""
    downloads_max: Count = 1024
    """Maximum number of concurrent downloads. Further downloads wait."""
    upload_wait_max_s: Amount = 60
    """How long an upload waits for a data store, a leader or other gateways of its group that are unreachable."""
    upload_idle_max_s: Amount = 900
    """How long a client may send no data before its upload is discarded."""
    answer_idle_max_s: Amount = 900
    """How long a client may stop reading a response or a download."""
    fetch_idle_max_s: Amount = 10
    """How long a fetch from another zone may make no progress. A long round trip extends the time."""
    fetch_attempts_max: Count = 5
    """Maximum number of consecutive attempts to resume reading image data from another gateway or a data store. An
    unreachable zone is retried for at least `fetch_outage_max_s`.
    """
    fetch_outage_max_s: Amount = 600
    """How long a running fetch, and its clients, wait for a zone that has become unreachable. The data received so far
    are kept for the next fetch.
    """
    interzone_streams_max: Count = 128
    """Maximum number of concurrent fetches by other zones, and separately of uploads from them. Further uploads wait;
    further fetches are refused, and their zones retry them.
    """
    remote_uploads_max: Count = 10_000
    """Maximum number of uploads from one other zone into this zone's stores that no image owns yet. Further uploads are
    refused.
    """
    remote_uploads_max_bytes: Count = 256 * GIB
    """Maximum total size of the uploads from one other zone that no image owns yet. Uploads stay in that state for
    seconds, or until the registry is reachable again.
    """

    # Ceph, Swift and S3.
    store_connect_max_s: Amount = 5
    """Longest time to connect to Ceph, Swift or S3."""
    store_idle_max_s: Amount = 30
    """How long to wait for a response of Ceph, Swift or S3, or for the next bytes of that response."""
    store_put_wait_max_s: Amount = 300
    """How long to wait, after an upload's last byte, for Swift or S3 to confirm that it is stored."""
    store_attempts_max: Count = 50
    """Maximum number of attempts at a request to Swift or S3 that fails temporarily. Retries also end after 3 minutes
    for a write, and after 30 s for a read.
    """
    store_retry_delay_s: Amount = 0.5
    """Initial backoff delay after a failed request to Swift or S3. It doubles, up to 20 times this value."""
    store_complaint_max_bytes: Count = 1000
    """Maximum number of bytes that are read from an error response of Swift or S3, for the log."""
    swift_segment_bytes: Count = 4 * GIB
    """Size of the segments in which large images are stored in Swift, which accepts at most 5 GiB. Segments grow if an
    image of known size would need too many. A segment of at most 256 MiB is buffered, so that it can be sent again.
    """
    swift_segments_max: Count = 1000
    """Maximum number of Swift segments of one image. The default is Swift's default limit."""
    s3_part_bytes: Count = 16 * MIB
    """Size of a part of an upload to S3, at least 5 MiB. Parts grow if an image would need too many."""
    s3_parts_at_once_max: Count = 2
    """Maximum number of parts that an upload sends to S3 concurrently, not counting the part that is being filled."""
    s3_memory_max_bytes: Count = 256 * MIB
    """Memory for the parts of all uploads to S3 and Swift; at least `s3_part_bytes` is allowed. Further parts are
    buffered in `data_dir`, or wait.
    """
    s3_parts_max: Count = 10_000
    """Maximum number of parts in an image's multipart upload. The default is S3's limit."""

    # Data in other zones, and deletion.
    interzone_put_wait_max_s: Amount = 300
    """How long to wait, after the last byte of an upload to another zone, for that zone to confirm that it has stored
    the data.
    """
    withdrawn_keys_max: Count = 1024
    """Maximum number of cancelled uploads from other zones that are remembered, because their data may still arrive
    shortly afterwards.
    """
    far_garbage_retry_s: Amount = 30
    """Initial delay before garbage collection retries a failed deletion of image data, in another zone or in a data
    store of this zone.
    """
    lost_data_check_s: Amount = 3600
    """Interval at which the files of this zone are compared with the catalogue: one `stat` for each."""
    lost_data_retry_s: Amount = 60
    """Initial delay between checks for image data that are missing; it doubles up to `lost_data_check_s` or
    `lost_remote_check_s`. Data stores are also sampled for missing data up to six times in this time. If a store seems
    empty for half of this time, its copies count as missing.
    """
    lost_remote_check_s: Amount = 86_400
    """Interval at which Ceph, Swift and S3 stores are checked for the data of each image."""
    lost_remote_pause_s: Amount = 0.1
    """Pause between two images in the check of a Ceph, Swift or S3 store: a million images take a day."""
    deletions_look_s: Amount = 60
    """Interval at which the retained data of deleted images, and of images that the registry has lost, are reviewed for
    removal.
    """
    orphan_age_min_h: Amount = 24
    """Minimum age at which stored data that no image owns are listed as orphans."""
    orphans_list_max: Count = 10_000
    """Maximum number of orphans (stored data that no image owns) in one listing."""
    orphans_scan_max: Count = 200_000
    """Number of stored objects that the search for orphans checks in one batch. Each batch takes one pass over all
    image metadata.
    """
    fates_ask_s: Amount = 600
    """Interval at which the registry is polled for the deletion status of images that have data in this zone, but are
    missing from its catalogue.
    """
    deletions_batch_max: Count = 512
    """Maximum number of images in one request for their deletion status. The registry accepts no more."""
    store_probe_max_s: Amount = 1.5
    """Timeout for probing whether a data store or another zone's gateway is reachable, for example when a client lists
    the stores.
    """
    store_probe_keep_s: Amount = 5
    """How long the result of probing a store is cached. The same holds for the free disk space in the status."""
    zone_away_keep_s: Amount = 5
    """How long new fetches skip a zone that did not respond. Meanwhile, clients get an error at once if no other zone
    has the data.
    """

    # Imports.
    imports_running_max: Count = 8
    """Maximum number of concurrent imports, and separately of `copy-image` imports. Each can saturate a disk or a link.
    One project gets half of these slots.
    """
    imports_pending_max: Count = 4096
    """Maximum number of unfinished imports, waiting or running. One project may have half of them. Further imports are
    refused.
    """
    import_starts_max: Count = 3
    """Maximum number of times that one import is started. An import that crashes the process each time is then
    abandoned.
    """
    import_wait_max_s: Amount = 600
    """How long an import waits for unavailable gateways of the group that hold its data, or that must store a
    copy of the image.
    """
    import_outage_max_s: Amount = 86_400
    """How long an import waits for another zone or the registry, and tries again, without making progress. The time
    begins when an attempt fails, which a running transfer does after `fetch_outage_max_s`.
    """
    import_results_keep_h: Amount = 48
    """How long the result of an import is kept."""
    import_results_max: Count = 1000
    """Maximum number of finished imports whose results are kept."""
    staged_images_max: Count = 4096
    """Maximum number of images whose staged data wait for their import."""
    staged_keep_h: Amount = 7 * 24
    """How long staged data are kept if they are not imported. Only time in which a gateway runs counts. The default
    equals that of `queue_retain_h`.
    """
    web_idle_max_s: Amount = 30
    """How long the source of a `web-download` may pause."""
    web_download_max_s: Amount = 24 * 3600
    """Longest time for a `web-download`."""
    web_redirects_max: Count = 5
    """Maximum number of redirects that a `web-download` follows."""
    web_uri_max_chars: Count = 2048
    """Maximum length of the URI of a `web-download`."""
