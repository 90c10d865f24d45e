"""Every bound of a gateway: the table [limits] of `zonegw.toml`."""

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
# What the registry accepts of an image: characters of a name or tag; tags, properties, members and locations, each; and
# bytes of properties and tags together.
NAME_MAX_CHARS = 255
ITEMS_MAX = 128
METADATA_MAX_BYTES = 64 * KIB
# From this feature level on it accepts more, but for locations.
WIDE_LEVEL = 4
WIDE_ITEMS_MAX = 1024
WIDE_METADATA_MAX_BYTES = 256 * KIB


def _at_most(most: int) -> Meta:
    return Meta(ge=1, le=most, description=f"a whole number from 1 to {most}, since the registry accepts no more")


@dataclass(frozen=True, slots=True)
class Limits(ListenerLimits):
    """Bounds of one gateway. A name ends with its unit.

    The event loop serves no request while a transaction or a batch of rows is processed. That is why the batches here
    are small.
    """

    # LMDB environment and disk.
    store_map_size_bytes: Count = 16 * GIB
    """Size of the LMDB map. It is sparse and far above the soft limit, so that the map itself is never full. If unset,
    it is the largest of the default, the size of the disk, and twice the soft limit."""
    store_soft_limit_bytes: Count = 8 * GIB
    """Size above which writes that add metadata are refused. If unset, it is the default or 33 % of the disk, whichever
    is larger."""
    store_reserve_bytes: Count = 64 * MIB
    """Space above the soft limit for deletes, acks and the changefeed, which free space again."""
    disk_reserve_bytes: Count = 256 * MIB
    """Free disk space below which writes that add data are refused. A full disk would stop the process."""

    # Identity.
    tokens_max: Count = 100_000
    """Keystone tokens that are stored for use during a Keystone outage. Those that expire first are dropped first. Each
    takes 0.3 KB."""
    tokens_cached_max: Count = 10_000
    """Keystone's tokens in memory."""
    keystone_requests_max: Count = 64
    """Concurrent token validations at Keystone. Further validations wait."""
    disk_ballast_bytes: Count = 8 * MIB
    """Size of a ballast file, which is deleted when other programs have filled the disk, so that deletes still work. A
    delete needs some tens of KiB."""
    scarce_part: Amount = 0.1
    """Fraction of the metadata quota and of the disk that a project with more than half of all images must leave to
    others, so that it can't fill a zone that has no quotas. In the same last fraction of the write queue, by writes and
    by bytes, each project must leave as much free as its own writes use."""
    scarce_disk_max_bytes: Count = 10 * GIB
    """Upper limit of the disk space that `scarce_part` reserves."""

    # Write queue and session.
    queue_depth_max: Count = 1_000_000
    """Pending writes: a day of twelve backups per second. A pending create takes 3.6 KB, an upload or update 1 KB."""
    queue_retain_h: Amount = 7 * 24
    """How long writes are retained after the registry has acknowledged them, to send them again to a restored
    registry."""
    queue_retain_max_writes: Count = 1_000_000
    """Acknowledged writes that are retained for a restored registry."""
    image_writes_max: Count = 10_000
    """Updates of one image on which the registry has yet to decide: one a minute for a week. An operator retries those
    that depend on each other in one transaction."""
    park_batch_max: Count = 100
    """Writes moved to the dead-letter queue in one transaction: well below 0.1 s."""
    renumbered_max: Count = 100_000
    """Renumbered images that are remembered: the registry gave them a different number than this zone had."""
    rewind_batch_max: Count = 100
    """Writes put back into the queue in one transaction after the registry lost an epoch."""
    prune_batch_max: Count = 256
    """Retained writes deleted in one loop iteration."""
    session_window: Annotated[
        int,
        Meta(
            ge=1,
            le=SESSION_WINDOW_MAX,
            description=f"a whole number above 0 and at most {SESSION_WINDOW_MAX}, since "
            "the registry remembers no more results",
        ),
    ] = SESSION_WINDOW_MAX
    """Pending writes in one request to the registry; fewer on a slow link. From feature level 4 on, up to four
    requests are in flight."""
    turn_rows_max: Count = 2
    """Changes of the feed processed in one step, or eight times as many acks: about a millisecond. A busy gateway
    takes several steps in a loop iteration."""
    commit_postponed_turns_max: Count = 32
    """Loop iterations with changefeed or acknowledgement work that may share one commit while no client waits for
    it."""
    drain_batch_max_bytes: Count = 512 * KIB
    """Size of one request with pending writes. Below the body limit of the registry."""

    # Image numbers.
    runway_h: Amount = 24
    """How long the gateway's ID blocks last at the current rate of creates. They are refilled when half is used."""
    id_block_min: Count = 2_000
    """Smallest ID block that is requested: enough until the rate is known."""
    id_block_max: Count = 1_000_000
    """Largest ID block that is requested. The registry grants no larger one."""
    id_blocks_max: Count = 64
    """ID blocks that the gateway holds at once. More would mean that requests for blocks loop."""
    id_rate_window_s: Amount = 3600
    """Time over which the rate of creates is averaged, so that a burst doesn't reserve numbers for a week."""
    id_burst_window_s: Amount = 20
    """Time over which bursts are measured. Half of a burst must still be covered by the numbers on hand."""
    id_burst_s: Amount = 120
    """How long the image numbers must last during a burst: a few requests to a registry that is slow or without a
    leader."""
    runway_warning_h: Amount = 4
    """The gateway warns when its numbers last for less than this time."""
    id_low_share: Amount = 0.25
    """The gateway warns when its unused image numbers fall below this fraction of `id_block_min`."""

    # Registry link.
    uplink_deadline_s: Amount = 5
    """How long a request to the registry is retried. Like all timeouts of the link, it grows with a long round trip,
    and doesn't interrupt a transfer that makes progress."""
    uplink_connect_s: Amount = 1
    """Longest time to connect to a peer of the registry, which takes two round trips. Another peer is tried afterwards.
    It is at least six measured round trips."""
    uplink_attempt_s: Amount = 2
    """How long a request may make no progress before another peer is tried; at least six measured round trips."""
    heartbeat_interval_s: Amount = 0.5
    """Interval of heartbeats to the registry, a small part of the zone's lease."""
    retired_look_s: Amount = 2
    """How long background tasks may go on after the zone is known to be retired. The registry refuses them anyway."""
    heartbeat_deadline_s: Amount = 1.5
    """Longest time for a heartbeat. The default outlasts an election in the registry. Two round trips for a new
    connection are added, up to this time again. It is at least six measured round trips."""
    heartbeat_failures_max: Count = 2
    """Failed heartbeats after which the zone is degraded."""
    retry_delay_min_s: Amount = 0.2
    """First pause after a failed request to the registry."""
    retry_delay_max_s: Amount = 5
    """Longest pause between attempts."""
    unreadable_answers_max: Count = 10
    """Attempts to send a write whose responses can't be understood. Then it is parked, and the other writes are
    sent."""
    registry_wait_max_s: Amount = 30
    """How long a client waits for the registry's response: for an image of another zone, or with `?wait=registry`."""

    # Changefeed and catalogue.
    feed_silence_max_s: Amount = 5
    """A changefeed that receives no data for this time is opened again. A long round trip extends the time."""
    tenants_max: Count = 128
    """Projects in `registry.tenants`. The registry accepts no more in one request."""
    tenants_query_max_bytes: Count = 7 * KIB
    """Length of the projects of `registry.tenants` in a request line."""
    confirmations_max: Count = 256
    """Heartbeats remembered until the catalogue has reached their revision: two minutes."""
    quarantine_records_max: Count = 10_000
    """Records that are quarantined because they can't be processed. Of further images only the number is kept."""
    quarantine_max_bytes: Count = 64 * MIB
    """Total size of the quarantined records."""
    quarantine_reason_max_chars: Count = 500
    """Length of the reason that is kept with each quarantined record."""
    zones_refresh_s: Amount = 30
    """Interval at which revocations and the list of zones are read. While the changefeed is current, it brings changed
    zones, and the list is read only every 20th time."""
    revision_wait_max_s: Amount = 2
    """How long a request waits for a revision that the client has seen in another zone."""

    # Background tasks.
    task_restart_min_s: Amount = 1
    """Pause before a background task that failed is restarted."""
    task_restart_max_s: Amount = 60
    """Longest pause before a failed background task is restarted. A task that has run for this time counts as healthy
    again."""

    # Requests and metadata.
    json_body_max_bytes: Count = 512 * KIB
    """Size of a JSON body. Enough for all metadata of an image with every character escaped."""
    json_body_max_s: Amount = 30
    """Longest time to receive a JSON body."""
    image_max_bytes: Count = 10 << 40
    """Size of one image."""
    page_images_default: Count = 25
    """Images on a page when the client sets no limit."""
    page_images_max: Count = 1000
    """Images on a page that a client may ask for."""
    page_max_bytes: Count = 4 * MIB
    """Approximate size of the image metadata on a page. The page ends there, and its `next` link continues."""
    list_parameters_max: Count = 64
    """Query parameters of a list. Each filter is applied to every row that is read, while other clients wait."""
    list_scan_max: Count = 20_000
    """Rows read for one page of a filtered list. A page with an image ends there, and its `next` link continues."""
    list_full_scans_max: Count = 50
    """Scans of `list_scan_max` rows that are allowed for the first image of a page, and for a page of the Images API
    v1, which has no `next` link: a million rows, about ten seconds."""
    deleted_uuids_max: Count = 1_000_000
    """UUIDs of deleted images that are remembered and can't be created again; some tens of MiB."""
    list_turn_max_s: Amount = 0.001
    """Time for which a list is read before other requests run. A small request takes as long."""
    lists_running_max: Count = 2
    """Lists of one project that are read at the same time. The others wait."""
    list_chunk_rows: Count = 500
    """Rows that background tasks read in one loop iteration."""
    list_group_max: Count = 5_000
    """Images with an equal first sort key that are sorted in memory."""
    list_group_max_bytes: Count = 32 * MIB
    """Approximate size of the image metadata that is sorted in memory."""
    name_max_chars: Annotated[int, _at_most(NAME_MAX_CHARS)] = NAME_MAX_CHARS
    """Length of an image's name."""
    tag_max_chars: Annotated[int, _at_most(NAME_MAX_CHARS)] = NAME_MAX_CHARS
    """Length of a tag."""
    tags_max: Annotated[int, _at_most(WIDE_ITEMS_MAX)] = ITEMS_MAX
    """Tags of an image."""
    members_max: Annotated[int, _at_most(WIDE_ITEMS_MAX)] = ITEMS_MAX
    """Members of an image."""
    properties_max: Annotated[int, _at_most(WIDE_ITEMS_MAX)] = ITEMS_MAX
    """Custom properties of an image."""
    property_value_max_bytes: Count = 64 * KIB
    """Size of a custom property."""
    metadata_max_bytes: Annotated[int, _at_most(WIDE_METADATA_MAX_BYTES)] = WIDE_METADATA_MAX_BYTES
    """Size of all metadata of an image. Below feature level 4 the registry accepts 64 KiB, and 128 each of tags,
    members and properties."""
    patch_operations_max: Count = 300
    """Operations in one JSON patch: enough to replace all properties of an image by others."""
    requests_max: Count = 1024
    """Requests at once, without transfers of image data. Further ones wait."""
    v1_user_agents_max: Count = 32
    """Client programs with a metric of their own in the Images API v1. The others are counted together."""
    shutdown_grace_s: Amount = 5
    """How long a stopping gateway waits for requests under way. A gateway without a group first waits as long for
    uploads."""

    # Image data.
    data_chunk_bytes: Count = MIB
    """Size of the pieces in which image data are processed."""
    data_batches_max: Count = 16
    """Pieces of one upload that wait for the disk or for the digests."""
    data_store_max_bytes: Count = 1 << 60
    """Size of a filesystem data store whose entry has no `max_bytes`."""
    file_call_max_s: Amount = 30
    """How long one call to the file system of a data store may take. Then it counts as hanging, like NFS without its
    server, and the client gets 503."""
    file_sync_max_s: Amount = 300
    """Like `file_call_max_s`, for calls that take long on a busy disk: a sync, a delete, or a check of hundreds of
    files."""
    file_threads_max: Count = 16
    """Threads of one filesystem data store, beside those of its uploads. While this many calls hang, no more are
    made."""
    data_cache_max_bytes: Count = 50 * GIB
    """Size of the cache for image data of other zones, not counting pinned images."""
    data_pinned_max_bytes: Count = 50 * GIB
    """Size of the pinned image data of other zones. It also limits the copies that `images.hold_public` makes: all of
    them in Ceph, Swift or S3, and only those of superseded builds in a filesystem store."""
    prefetch_running_max: Count = 2
    """Images fetched at once before a client asks for them. Few, so that clients keep the link and the disk."""
    prefetch_queue_max: Count = 1000
    """Images that operators have asked for, and that wait to be fetched."""
    prefetch_delay_s: Amount = 10
    """Pause before `images.hold_public` fetches a new image. Tools set its name and properties after publishing it."""
    prefetch_scan_s: Amount = 300
    """Interval of scans for images to prefetch."""
    prefetch_retry_min_s: Amount = 5
    """First pause after a failed prefetch. It grows up to a minute, or to `prefetch_scan_s`."""
    read_buffer_bytes: Count = 512 * KIB
    """Received bytes of a running upload that wait to be read. Bodies are read in pieces of up to twice this size."""
    refused_body_max_s: Amount = 60
    """How long the rest of a refused body is received and dropped. A client that can't send it misses the reason."""
    uploads_max: Count = 256
    """Concurrent uploads. One project gets at most half of these slots, as with all other shared work."""
    downloads_max: Count = 1024
    """Downloads at once. Further ones wait."""
    upload_wait_max_s: Amount = 60
    """How long an upload waits for a data store, a leader or other gateways of its group that are unreachable."""
    upload_idle_max_s: Amount = 900
    """How long an upload may pause."""
    answer_idle_max_s: Amount = 900
    """How long a client may stop reading a response or a download."""
    fetch_idle_max_s: Amount = 10
    """How long a fetch from another zone may make no progress. A long round trip extends the time."""
    fetch_attempts_max: Count = 5
    """Attempts in a row to continue reading image data from another zone or a store."""
    fetch_outage_max_s: Amount = 600
    """How long a fetch that has begun, and its clients, wait for a zone that can't be reached. What has arrived is kept
    for the next fetch."""
    interzone_streams_max: Count = 128
    """Fetches by other zones at once, and as many uploads from them. Further ones wait."""
    remote_uploads_max: Count = 10_000
    """Uploads of one other zone that no image owns yet. They are counted before each upload, in milliseconds."""
    remote_uploads_max_bytes: Count = 256 * GIB
    """Bytes of one other zone's uploads that no image owns yet. They wait for seconds, or until the registry is
    reachable again."""

    # Swift and S3.
    store_connect_max_s: Amount = 5
    """Longest time to connect to Ceph, Swift or S3."""
    store_idle_max_s: Amount = 30
    """How long a data store's response, or its next bytes, may take."""
    store_put_wait_max_s: Amount = 300
    """How long Swift or S3 may take to write the end of an upload to its disks."""
    store_attempts_max: Count = 50
    """Attempts after temporary failures. They also end after 3 minutes for a write, and after 30 s for a read."""
    store_retry_delay_s: Amount = 0.5
    """First pause between attempts. It doubles, up to 20 times this value."""
    store_complaint_max_bytes: Count = 1000
    """Bytes of a data store's error response that are read, for the log and the client."""
    swift_segment_bytes: Count = 4 * GIB
    """Size of a segment. Swift accepts none above 5 GiB. One of at most 256 MiB is buffered, and can be sent again."""
    swift_segments_max: Count = 1000
    """Segments of one image: Swift's default bound."""
    s3_part_bytes: Count = 16 * MIB
    """Size of a part of an upload to S3, at least 5 MiB. Parts grow if an image would need too many."""
    s3_parts_at_once_max: Count = 2
    """Parts sent at once, beside the one that is being filled."""
    s3_memory_max_bytes: Count = 256 * MIB
    """Memory for the parts of all uploads to S3 and Swift. Further parts are buffered in `data_dir`, or wait."""
    s3_parts_max: Count = 10_000
    """Parts of one image. S3 accepts no more."""

    # Data in other zones, and deletion.
    interzone_put_wait_max_s: Amount = 300
    """How long another zone may take to write the end of a copy to its disk."""
    withdrawn_keys_max: Count = 1024
    """Cancelled transfers that are remembered, since their data may still arrive for a moment."""
    far_garbage_retry_s: Amount = 30
    """Pause before an unreachable zone is asked again to delete a copy that no image uses."""
    lost_data_check_s: Amount = 3600
    """Interval at which the files of this zone are compared with the catalogue: one `stat` for each."""
    lost_data_retry_s: Amount = 60
    """First pause between searches while data are missing; it doubles up to `lost_data_check_s`. Stores get six spot
    checks in this time, and after half of it the copies in a store that seems empty count as missing."""
    lost_remote_check_s: Amount = 86_400
    """Interval at which Ceph, Swift and S3 stores are checked for the data of each image."""
    lost_remote_pause_s: Amount = 0.1
    """Pause between two images in the check of a Ceph, Swift or S3 store: a million images take a day."""
    deletions_look_s: Amount = 60
    """Interval of the search for soft-deleted data whose retention period is over, and for images that a resync did not
    find."""
    orphan_age_min_h: Amount = 24
    """Age from which data without an image are listed as orphans."""
    orphans_list_max: Count = 10_000
    """Orphans in one list."""
    orphans_scan_max: Count = 200_000
    """Possible orphans that one pass over all metadata checks for an owning image."""
    fates_ask_s: Amount = 600
    """Interval at which the registry is asked again for the deletion status of missing images."""
    deletions_batch_max: Count = 512
    """Images in one request for deletion status. The registry accepts no more."""
    store_probe_max_s: Amount = 1.5
    """How long a list of stores waits for another zone."""
    store_probe_keep_s: Amount = 5
    """How long the result of probing a store is cached. The same holds for the free disk space in the status."""
    zone_away_keep_s: Amount = 5
    """How long a zone that did not respond is skipped as a source of data. Clients that need its data get an error at
    once meanwhile."""

    # Imports.
    imports_running_max: Count = 8
    """Imports at once, and as many of `copy-image`. Each can fill a disk or a link, and one project gets four."""
    imports_pending_max: Count = 4096
    """Imports that wait, in the order in which they were requested."""
    import_starts_max: Count = 3
    """How often one import is started. An import that crashes the process each time is then abandoned."""
    import_wait_max_s: Amount = 600
    """How long an import waits for other gateways of the group that have its data, or must take a copy."""
    import_results_keep_h: Amount = 48
    """How long the result of an import is kept."""
    import_results_max: Count = 1000
    """Import results that are kept."""
    staged_images_max: Count = 4096
    """Images with staged data that wait for their import."""
    staged_keep_h: Amount = 7 * 24
    """How long staged data are kept; by default as long as acknowledged writes."""
    web_idle_max_s: Amount = 30
    """How long the source of a `web-download` may pause."""
    web_download_max_s: Amount = 24 * 3600
    """Longest time for a `web-download`."""
    web_redirects_max: Count = 5
    """Redirects that a `web-download` follows."""
    web_uri_max_chars: Count = 2048
    """Length of the URI of a `web-download`."""
