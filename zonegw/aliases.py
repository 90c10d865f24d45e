"""Backward compatibility for the Python names, settings and metrics that earlier releases of `zonegw` had.

Old Python names and settings are still accepted, with a warning. 32406e3 is the commit of the first release 0.1.0.
Every import of the package loads this module, so it imports very little.
"""

import re
from collections.abc import Mapping
from typing import Any

from raftreg.aliases import NO_EFFECT, Settings
from raftreg.service.mistakes import warn

_MOVED_AFTER_32406E3 = {
    "auth": "identity.authenticator identity.static_tokens", "bandwidth": "cache.bandwidth",
    "cache_rules": "config.cache", "cached_images": "cache.cached_images", "catalogue": "database.catalogue",
    "cli": "cli.main", "cli_cache": "cli.cache", "cli_control": "cli.connection", "cli_data": "cli.data",
    "cli_id": "cli.id", "cli_parked": "cli.parked", "cli_queue": "cli.queue", "config": "config.gateway",
    "control": "operators.app", "control_cache": "operators.cache", "control_data": "operators.data",
    "control_parked": "operators.parked", "control_queue": "operators.queue", "data_cache": "cache.data_cache",
    "data_stores": "stores.interface", "data_stores.filesystem": "stores.filesystem",
    "data_stores.interface": "stores.interface", "data_stores.opening": "stores.opening",
    "data_stores.resuming": "stores.resuming", "data_stores.s3": "stores.s3",
    "data_stores.s3_uploads": "stores.s3_uploads", "data_stores.secret": "stores.secret",
    "data_stores.swift": "stores.swift", "data_stores.swift_auth": "stores.swift_auth",
    "data_stores.swift_connection": "stores.swift_connection", "data_transfer": "api.data_transfer",
    "deletion_rules": "config.deletion", "deletions": "data.deletions", "deposits": "interzone.remote_uploads",
    "discovery": "api.discovery", "drainer": "sync.drainer", "feed_consumer": "sync.feed_consumer",
    "file_response": "data.file_response", "folding": "database.folding", "graves": "data.trash",
    "http_frame": "api.app api.context", "id_pool": "database.id_pool", "identity": "access.identity",
    "image_data": "data.image_data", "image_list": "images.pages", "image_patch": "api.v2_patch",
    "image_query": "images.query", "images": "images.images", "images_schema": "api.schema", "images_v1": "api.v1",
    "images_v2": "api.v2", "images_v2_import": "api.v2_import", "images_v2_sharing": "api.v2_sharing",
    "images_v2_tasks": "api.v2_tasks", "import_jobs": "images.import_jobs", "import_rules": "config.imports",
    "imports": "imports.imports", "inspection": "data.inspection", "inspection_rules": "config.inspection",
    "interzone": "interzone.client", "interzone_app": "interzone.app", "limits": "config.limits",
    "listing": "database.listing", "members": "images.members", "metadefs": "images.metadefs",
    "orphans": "data.orphans", "overlay": "database.overlay", "own_stores": "stores.own",
    "parked": "operators.parked_writes", "parking": "sync.parking", "placement": "data.placement",
    "policy": "access.policy", "prefetch": "cache.prefetch", "property_protection": "access.property_protection",
    "quota_rules": "config.quotas", "quotas": "images.quotas", "receiving": "cache.fetch", "retries": "sync.retries",
    "rewind": "sync.rewind", "running_clock": "database.running_clock", "sessions": "sync.sessions",
    "staging": "imports.staging", "store": "database.local_store", "store_config": "config.stores",
    "store_identity": "database.store_identity", "stores": "data.store_names", "tenant_set": "sync.tenant_set",
    "tls": "interzone.tls", "undelete": "data.undelete", "uplink": "sync.uplink", "usage": "database.usage",
    "v1_headers": "api.v1_headers", "v1_query": "api.v1_query", "visibility": "access.visibility",
    "web_download": "imports.web_download", "write_queue": "database.write_queue", "zones": "sync.zones",
}  # fmt: skip

_MOVED_AFTER_0_2_0 = {
    **{f"interzone.{name}": f"blobs.remote.{name}" for name in ("client", "pull", "frames", "ranges", "journal")},
    **{f"interzone.{name}": f"blobs.remote.{name}" for name in ("delta", "chunk_lists", "traffic", "tls")},
    **{f"interzone.{name}": f"copies.{name}" for name in ("copier", "orders", "remote_uploads")},
    **{f"cache.{name}": f"blobs.cache.{name}" for name in ("data_cache", "cached_images", "incoming", "passing")},
    **{f"data.{name}": f"copies.{name}" for name in ("lost_data", "conversion", "lifecycle")},
    "cache": "blobs.cache", "cache.bandwidth": "blobs.remote.bandwidth", "cache.expected": "blobs.remote.expected",
    "cache.fetch": "blobs.cache.fetch", "cache.prefetch": "copies.prefetch", "replication": "copies",
    "cache.management": "copies.cache_management", "replication.replicator": "copies.replicator",
    "interzone.app": "api.interzone", "interzone.copy_steps": "copies.steps", "data.file_response": "api.file_response",
    "data.data_response": "api.data_response", "core": "gateway.role", "core:Core": "gateway.role:Role",
    "outside": "http_client.outside",
    "machine": "gateway.machine", "status": "gateway.status", "room": "gateway.status",
    "listeners": "gateway.listeners", "remote_answers": "http_client.answers",
    "keystone_login": "http_client.keystone_login", "blobs.ingest:Holder": "blobs.ingest:RunningTransfers",
    "blobs.dedup.shelf": "blobs.dedup.pack_store", "blobs.dedup.shelf:Shelf": "blobs.dedup.pack_store:PackStore",
    "blobs.held": "blobs.unconfirmed_deletes", "blobs.held:HeldData": "blobs.unconfirmed_deletes:UnconfirmedDeletes",
    "imports.workspace:Workshop": "imports.workspace:ImportEnvironment",
}  # fmt: skip

_MOVED_AFTER_0_4_0 = {
    "blobs.cache.passing": "blobs.cache.bypass",
    "blobs.dedup.kept": "blobs.dedup.maintained_store",
    "blobs.ledger.deposits": "blobs.ledger.received_uploads",
    "blobs.ledger.fates": "blobs.ledger.deletion_status",
    "blobs.ledger.users": "blobs.ledger.pack_references",
    "copies.doubts": "copies.health_report",
    "copies.kept_bounds": "copies.retention_limits",
    "database.decoded": "database.image_cache",
    "database.learnt": "database.learnt_projects",
    "http_client.answers": "http_client.responses",
    "http_client.outside": "http_client.external",
    "images.images": "images.reads images.writes",
    "patience": "transient_errors",
    "records.data": "raftreg.model.copies",
    "records.images": "raftreg.model.images",
    "takeover.witness": "takeover.unclaimed_objects",
}

_RENAMED_AFTER_0_4_0 = {
    "access.policy_files:Written": "access.policy_files:WrittenRule",
    "access.policy_values:OF_ACCESS": "access.policy_values:ACCESS_FIELDS",
    "api.admission:begin": "api.admission:prepare_request",
    "api.cached_pages:Made": "api.cached_pages:RenderedPage",
    "api.context:images_text": "api.context:encode_image_list",
    "api.data_transfer:admission_of": "api.data_transfer:admitted_callback",
    "api.data_transfer:exhaust": "api.data_transfer:discard_refused_body",
    "api.data_transfer:received": "api.data_transfer:receive_upload",
    "api.data_transfer:upload_of": "api.data_transfer:parse_upload",
    "api.drills:Registry": "api.drills:DrillRecorder",
    "api.file_response:begin": "api.file_response:create_range_response",
    "api.learning:Waiting": "api.learning:CatalogueWaits",
    "api.refusals:answer_to": "api.refusals:error_response",
    "api.refusals:message_in": "api.refusals:extract_error_message",
    "api.schema:many": "api.schema:list_schema",
    "api.v1_headers:named": "api.v1_headers:stored_property_names",
    "blobs.addresses:in_words": "blobs.addresses:format_address",
    "blobs.cache.incoming:found_parts": "blobs.cache.incoming:recover_parts",
    "blobs.cache.passing:Passing": "blobs.cache.bypass:UncachedDownload",
    "blobs.dedup.kept:KeptStore": "blobs.dedup.maintained_store:MaintainedStore",
    "blobs.dedup.kept:Read": "blobs.dedup.maintained_store:ManifestRead",
    "blobs.dedup.known:Known": "blobs.dedup.known:ChunkIndex",
    "blobs.dedup.known:known_from": "blobs.dedup.known:open_chunk_index",
    "blobs.dedup.layout:each": "blobs.dedup.layout:slot_numbers",
    "blobs.dedup.layout:stretches": "blobs.dedup.layout:slot_ranges",
    "blobs.dedup.offline:what_is_left": "blobs.dedup.offline:read_with_gaps",
    "blobs.dedup.pack_store:together": "blobs.dedup.pack_store:gather_all",
    "blobs.dedup.packs:heal": "blobs.dedup.packs:repair_pack",
    "blobs.dedup.packs:mend": "blobs.dedup.packs:replace_corrupt_copies",
    "blobs.dedup.packs:tend": "blobs.dedup.packs:collect_pack",
    "blobs.dedup.upkeep:LOOK_S": "blobs.dedup.upkeep:POLL_S",
    "blobs.dedup.writer:Listed": "blobs.dedup.writer:ChunkListSource",
    "blobs.deletions:Registry": "blobs.deletions:DeletionLink",
    "blobs.deletions:each_row": "blobs.deletions:process_rows",
    "blobs.evidence:Registry": "blobs.evidence:CopyStatusLink",
    "blobs.evidence:fault_of": "blobs.evidence:find_read_error",
    "blobs.evidence:on_news": "blobs.evidence:on_evidence_change",
    "blobs.last_copies:Registry": "blobs.last_copies:RetainedCopiesLink",
    "blobs.ledger.fates:confirmed": "blobs.ledger.deletion_status:forget_confirmation",
    "blobs.ledger.fates:owe_confirmation": "blobs.ledger.deletion_status:queue_confirmation",
    "blobs.ledger.manifests:removed": "blobs.ledger.manifests:note_removed",
    "blobs.ledger.manifests:want_pass": "blobs.ledger.manifests:request_full_pass",
    "blobs.ledger.manifests:written": "blobs.ledger.manifests:note_written",
    "blobs.ledger.owners:expect": "blobs.ledger.owners:replace_sha512",
    "blobs.ledger.owners:pass_on": "blobs.ledger.owners:transfer_ownership",
    "blobs.ledger.trash:Kept": "blobs.ledger.trash:RetainedUsage",
    "blobs.ledger.trash:kept_by": "blobs.ledger.trash:retained_usage",
    "blobs.ledger.trash:lend": "blobs.ledger.trash:grant_temporary_access",
    "blobs.ledger.users:below": "blobs.ledger.pack_references:keys_below",
    "blobs.ledger.users:lacking": "blobs.ledger.pack_references:missing_rows",
    "blobs.other_users:Registry": "blobs.other_users:ImageLookupLink",
    "blobs.places:Registry": "blobs.places:PlacesLink",
    "blobs.remote.bandwidth:LOOK_S": "blobs.remote.bandwidth:POLL_S",
    "blobs.remote.chunk_lists:listed": "blobs.remote.chunk_lists:encode_list",
    "blobs.remote.chunk_lists:parsed": "blobs.remote.chunk_lists:parse_list",
    "blobs.remote.client:ANSWER_BYTES_MAX": "blobs.remote.client:RESPONSE_BYTES_MAX",
    "blobs.remote.delta:rest": "blobs.remote.delta:read_from",
    "blobs.scrub:LOOK_BYTES": "blobs.scrub:LOOKUP_BYTES",
    "blobs.scrub:LOOK_S": "blobs.scrub:POLL_S",
    "blobs.steps:Ask": "blobs.steps:SendStep",
    "blobs.steps:FINISH_PATIENCE_S": "blobs.steps:FINISH_TIMEOUT_S",
    "blobs.subsystem:Registry": "blobs.subsystem:BlobsLink",
    "blobs.unconfirmed_deletes:LOOK_S": "blobs.unconfirmed_deletes:POLL_S",
    "blobs.unseen:Registry": "blobs.unseen:UnseenImagesLink",
    "cli.connection:ANSWER_MAX_S": "cli.connection:RESPONSE_MAX_S",
    "cli.connection:ask": "cli.connection:call_gateway",
    "cli.connection:configured": "cli.connection:load_config",
    "cli.connection:configured_peer": "cli.connection:load_peer_config",
    "cli.connection:moment": "cli.connection:format_time",
    "cli.from_glance.access:fixed": "cli.from_glance.access:check_fixed_options",
    "cli.from_glance.access:keystone": "cli.from_glance.access:translate_keystone",
    "cli.from_glance.access:policy": "cli.from_glance.access:translate_policy",
    "cli.from_glance.access:schema": "cli.from_glance.access:check_schema",
    "cli.from_glance.access:v3": "cli.from_glance.access:keystone_v3_url",
    "cli.from_glance.carried:given": "cli.from_glance.carried:without_none",
    "cli.from_glance.pipeline:pipeline": "cli.from_glance.pipeline:apply_pipeline",
    "cli.from_glance.stores:stores": "cli.from_glance.stores:translate_stores",
    "cli.from_glance.translation:translated": "cli.from_glance.translation:translate_config",
    "config.images_tls:Renewable": "config.images_tls:ReloadingContext",
    "copies.copier:Copying": "copies.copier:RunningCopies",
    "copies.doubts:Doubts": "copies.health_report:HealthReporter",
    "copies.kept_bounds:KeptBounds": "copies.retention_limits:RetentionLimits",
    "copies.rollouts:LOOK_S": "copies.rollouts:POLL_S",
    "data.adoption:take": "data.adoption:adopt_at_leader",
    "data.completeness:beginning_like": "data.completeness:check_same_head",
    "data.completeness:check_as_long": "data.completeness:check_not_shorter",
    "data.completeness:noted": "data.completeness:record_head",
    "database.adoption:begin_again": "database.adoption:restart",
    "database.adoption:completed": "database.adoption:wait_until_complete",
    "database.decoded:text_of": "database.image_cache:encode_cached",
    "database.former_names:OPEN": "database.former_names:OPEN_VISIBILITIES",
    "database.former_names:follow": "database.former_names:track_change",
    "database.learnt:is_asked_for": "database.learnt_projects:is_requested",
    "database.level:Keeper": "database.level:LevelRecorder",
    "database.level:Registry": "database.level:LevelSource",
    "database.listing:of_all_zones": "database.listing:with_unlisted",
    "database.listing:place": "database.listing:sort_position",
    "database.listing:successor": "database.table:prefix_end",
    "database.local_store:GATHER_LOOKS": "database.local_store:COMMIT_DEFERRALS_MAX",
    "database.overlay:written": "database.overlay:written_attributes",
    "database.prefetched:arriving": "database.prefetched:record_and_merge",
    "database.quarantine:concerns_record": "database.quarantine:is_caused_by_record",
    "database.quarantine:skipped": "database.quarantine:skip_bad_record",
    "database.repair:note_left": "database.repair:note_owner_change",
    "database.replicas:keep_s": "database.replicas:retention_s",
    "database.replicas:owed": "database.replicas:backlog_key_if_missing",
    "database.rotation:created": "database.rotation:record_created",
    "database.rotation:deleted": "database.rotation:record_deleted",
    "database.rotation:in_order": "database.rotation:with_order",
    "database.rotation:seen": "database.rotation:record_order",
    "database.store:call_back": "database.store:run_callbacks",
    "database.usage:count_some": "database.usage:recount_step",
    "database.usage:doubt": "database.usage:schedule_recount",
    "database.usage:doubt_hashed": "database.usage:schedule_recount_hashed",
    "database.usage:is_doubted": "database.usage:is_recount_due",
    "gateway.status:refused_by": "gateway.status:check_from",
    "group.copies:spread": "group.copies:placement_order",
    "group.directory:files_of": "group.directory:issue_peer_files",
    "group.leader:until_decided": "group.leader:retry_until_decided",
    "group.offline:fill": "group.offline:write_initial_state",
    "group.offline:found": "group.offline:bootstrap_group",
    "group.offline:found_alone": "group.offline:bootstrap_from_single",
    "group.offline:is_founding": "group.offline:is_bootstrapping",
    "group.peers:Answer": "group.peers:PeerResponse",
    "group.replica:translated": "group.replica:to_gateway_error",
    "group.state:OTHER_ROWS": "group.state:DIGEST_MISMATCH",
    "group.state:sealed": "group.state:with_checksum",
    "http_client.answers:ANSWER_MAX_BYTES": "http_client.responses:RESPONSE_MAX_BYTES",
    "http_client.outside:trusting": "http_client.external:create_tls_context",
    "identity.copy_owners:LOOK_S": "identity.copy_owners:POLL_S",
    "identity.seen_tokens:Seen": "identity.seen_tokens:TokenStore",
    "images.attributes:OR_RAISE": "images.attributes:RAISE_LEVEL_HINT",
    "images.images:Registry": "images.writes:WriteSender",
    "images.metadefs:Registry": "images.metadefs:MetadefLink",
    "images.query:whole": "images.query:parse_whole_number",
    "images.remapping:LOOK_S": "images.remapping:POLL_S",
    "imports.imports:Wanted": "imports.imports:ImportRequest",
    "imports.job_steps:Turn": "imports.job_steps:StepId",
    "imports.workspace:Ended": "imports.workspace:ProcessResult",
    "notifications.payloads:of_image": "notifications.payloads:image_events",
    "notifications.payloads:of_namespace": "notifications.payloads:namespace_events",
    "notifications.payloads:of_task": "notifications.payloads:task_events",
    "operators.parked:number_of": "operators.parked:query_integer",
    "patience:patiently": "transient_errors:retry_transient",
    "stores.opening:opened": "stores.opening:open_data_store",
    "stores.rbd.image:opened": "stores.rbd.image:open_image",
    "stores.rbd.library:Users": "stores.rbd.library:RefCount",
    "stores.retries:READ_PATIENCE_S": "stores.retries:READ_RETRY_MAX_S",
    "stores.retries:WRITE_PATIENCE_S": "stores.retries:WRITE_RETRY_MAX_S",
    "stores.s3_connection:NOTHING": "stores.s3_connection:EMPTY_SHA256",
    "stores.s3_connection:signed": "stores.s3_connection:signed_headers",
    "stores.secret:secret": "stores.secret:read_secret",
    "sync.damaged_rows:DamagedRows": "sync.damaged_rows:CorruptRowHandler",
    "sync.own_changes:KEPT_MAX_BYTES": "sync.own_changes:BUFFER_MAX_BYTES",
    "sync.sessions:LOST": "sync.sessions:SESSION_LOST_CODES",
    "sync.sessions:refusing_fence": "sync.sessions:detect_session_loss",
    "sync.uplink:renewed_certificate": "sync.uplink:renew_certificate",
    "takeover.ending:look_alone": "takeover.ending:verify_without_glance",
    "takeover.glance:ANSWER_MAX_S": "takeover.glance:RESPONSE_TIMEOUT_S",
    "takeover.login:logged_in": "takeover.login:connect_to_glance",
    "takeover.witness:Witness": "takeover.unclaimed_objects:UnclaimedObjects",
    "takeover.zone:Zone": "takeover.zone:ZoneTakeover",
}

_SERVERS_AFTER_0_4_0 = {
    "cli.server:EXIT_SKIPPED": "cli.server.report:EXIT_SKIPPED",
    "servers.backing_up": "servers.backup.server_backup",
    "servers.backing_up:BACKUP_TASKS": "servers.backup.next_step:BACKUP_TASKS",
    "servers.backing_up:BackupRun": "servers.backup.run:BackupRun",
    "servers.backing_up:GONE": "servers.backup.deleted_servers:GONE",
    "servers.backing_up:UNKNOWN": "servers.backup.deleted_servers:UNKNOWN",
    "servers.backing_up:Wanted": "servers.backup.options:BackupOptions",
    "servers.backups": "servers.model.backups",
    "servers.choice": "servers.restore.point_selection",
    "servers.choice:EXISTS": "servers.restore.server_plan:EXISTS",
    "servers.choice:Existing": "servers.restore.server_plan:ExistingServer",
    "servers.choice:Item": "servers.restore.server_plan:ServerPlan",
    "servers.choice:LEFT_OUT": "servers.restore.server_plan:LEFT_OUT",
    "servers.choice:READY": "servers.restore.server_plan:READY",
    "servers.choice:Wanted": "servers.restore.options:RestoreOptions",
    "servers.choice:choose": "servers.restore.point_selection:choose_point",
    "servers.choice:losses": "servers.restore.server_plan:loss_notes",
    "servers.choice:newest_of_volumes": "servers.restore.point_selection:newest_volume_backups",
    "servers.choice:settle": "servers.restore.existing_servers:end_if_existing",
    "servers.cloud": "servers.adapters.cloud",
    "servers.cloud:CINDER": "servers.adapters.cinder:CINDER",
    "servers.cloud:GATEWAY": "servers.adapters.gateway:GATEWAY",
    "servers.cloud:KEYSTONE": "servers.adapters.keystone:KEYSTONE",
    "servers.cloud:NEUTRON": "servers.adapters.neutron:NEUTRON",
    "servers.cloud:NOVA": "servers.adapters.nova:NOVA",
    "servers.cloud:Refused": "servers.errors:Refused",
    "servers.cloud:seconds_of": "servers.adapters.client:seconds_of",
    "servers.deleted": "servers.backup.deleted_servers",
    "servers.describing": "servers.backup.server_settings",
    "servers.describing:Describer": "servers.backup.server_settings:SettingsReader",
    "servers.description": "servers.model.description",
    "servers.description:describe": "servers.backup.server_settings:describe",
    "servers.description:lacks_of": "servers.backup.findings:lacks_of",
    "servers.details": "servers.model.details",
    "servers.findings": "servers.backup.findings",
    "servers.findings:before_backup": "servers.backup.findings:initial_finding",
    "servers.hosts": "servers.backup.hosts",
    "servers.key_pairs": "servers.restore.key_pairs",
    "servers.later": "servers.restore.newer_backups",
    "servers.later:LaterBackups": "servers.restore.newer_backups:NewerBackups",
    "servers.lease": "servers.restore.lease",
    "servers.matching": "servers.restore.matching",
    "servers.matching:Map": "servers.restore.options:NameMap",
    "servers.matching:read_map": "servers.restore.options:read_map",
    "servers.networks": "servers.restore.networks",
    "servers.networks.comparison": "servers.restore.networks.comparison",
    "servers.networks.creating": "servers.restore.networks.creation",
    "servers.networks.creating:NOUNS": "servers.restore.networks.creation:QUOTA_NAMES",
    "servers.networks.firewall": "servers.restore.networks.firewall",
    "servers.networks.firewall:beyond": "servers.restore.networks.firewall:uncovered_rules",
    "servers.networks.firewall:normal": "servers.restore.networks.firewall:normalise_rule",
    "servers.networks.firewall:worded": "servers.restore.networks.firewall:describe_rules",
    "servers.networks.inventory": "servers.adapters.inventory",
    "servers.networks.inventory:server_groups_in": "servers.adapters.inventory:rank_server_groups",
    "servers.networks.lacking": "servers.restore.networks.missing_resources",
    "servers.networks.lacking:Lacking": "servers.restore.networks.missing_resources:ResourcePlan",
    "servers.networks.lacking:planned": "servers.restore.networks.missing_resources:plan_counterpart",
    "servers.networks.lacking:supply": "servers.restore.networks.missing_resources:plan_missing_resources",
    "servers.networks.ports": "servers.restore.networks.ports",
    "servers.networks.topology": "servers.model.topology",
    "servers.networks.topology:family": "servers.model.topology:ip_version",
    "servers.networks.topology:fields_in": "servers.model.topology:parse_mark",
    "servers.networks.twins": "servers.restore.networks.counterparts",
    "servers.networks.twins:NoTwin": "servers.restore.networks.counterparts:NoCounterpart",
    "servers.networks.twins:Twins": "servers.restore.networks.counterparts:Counterparts",
    "servers.new_point": "servers.backup.new_point",
    "servers.nightly": "servers.backup.run",
    "servers.offers": "servers.restore.offers",
    "servers.plan": "servers.restore.plan",
    "servers.plan:EXISTS": "servers.restore.server_plan:EXISTS",
    "servers.plan:Existing": "servers.restore.server_plan:ExistingServer",
    "servers.plan:Item": "servers.restore.server_plan:ServerPlan",
    "servers.plan:LEFT_OUT": "servers.restore.server_plan:LEFT_OUT",
    "servers.plan:READY": "servers.restore.server_plan:READY",
    "servers.plan:Wanted": "servers.restore.options:RestoreOptions",
    "servers.plan:choose": "servers.restore.point_selection:choose_point",
    "servers.plan:losses": "servers.restore.server_plan:loss_notes",
    "servers.plan:settle": "servers.restore.existing_servers:end_if_existing",
    "servers.plan:without_effect": "servers.restore.options:unused_option_remarks",
    "servers.preparing": "servers.restore.network_setup",
    "servers.preparing:foreseen": "servers.restore.network_setup:preview_resources",
    "servers.preparing:prepare": "servers.restore.network_setup:create_resources",
    "servers.restoring": "servers.restore.servers",
    "servers.restoring:Builder": "servers.restore.builder:Builder",
    "servers.restoring:Drill": "servers.restore.drill:Drill",
    "servers.restoring:PASSED": "servers.restore.drill:PASSED",
    "servers.restoring:REMOVED": "servers.restore.drill:REMOVED",
    "servers.retention": "servers.model.retention",
    "servers.rotation": "servers.backup.rotation",
    "servers.rotation:own_backups": "servers.backup.rotation:read_own_backups",
    "servers.selection": "servers.backup.options",
    "servers.selection:Wanted": "servers.backup.options:BackupOptions",
    "servers.volumes": "servers.backup",
    "servers.volumes.attached": "servers.backup.attached_volumes",
    "servers.volumes.attached:Attached": "servers.backup.attached_volumes:AttachedVolumes",
    "servers.volumes.attached:Changed": "servers.errors:Interference",
    "servers.volumes.attached:why_not": "servers.backup.attached_volumes:why_no_point",
    "servers.volumes.cinder": "servers.adapters.cinder",
    "servers.volumes.creating": "servers.restore.volumes",
    "servers.volumes.creating:Unreadable": "servers.restore.volumes:UnreadableBackup",
    "servers.volumes.creating:drilled_volumes": "servers.restore.volumes:list_drill_volumes",
    "servers.volumes.planning": "servers.restore.volume_plan",
    "servers.volumes.planning:Planned": "servers.restore.volume_plan:VolumePlan",
    "servers.volumes.planning:held_by": "servers.restore.volume_plan:backups_by_volume",
    "servers.volumes.planning:planned_for": "servers.restore.volume_plan:plan_volumes",
    "servers.volumes.records": "servers.model.volumes",
    "servers.volumes.saving": "servers.backup.volume_backup",
    "servers.volumes.snapshots": "servers.backup.snapshots",
    "servers.volumes.snapshots:is_for_nova": "servers.backup.snapshots:should_use_nova",
    "servers.volumes.temporary": "servers.backup.temporaries",
    "servers.work": "servers.jobs",
    "servers.work:ServerError": "servers.errors:ServerError",
    "servers.work:looks": "servers.jobs:poll",
    "servers.work:worked_off": "servers.jobs:run_jobs",
}
_MOVED_AFTER_0_5_0 = {
    "blobs.addresses:Address": "records:StoreAddress",
    "blobs.ledger.attempts:Attempt": "records:UploadAttempt",
    "blobs.ledger.manifests:Row": "records:ManifestRow",
    "blobs.ledger.manifests:Usage": "records:DedupUsage",
    "cli.connection:ExampleParser": "raftreg.service.command_line.parsers:CommandParser",
    "cli.main:EXIT_FAILED": "raftreg.service.command_line.parsers:FAILED",
    "cli.main:EXIT_OK": "raftreg.service.command_line.parsers:DONE",
    "cli.main:EXIT_USAGE": "raftreg.service.command_line.parsers:WRONG_USAGE",
    "cli.main:STATUS_TIMEOUT_S": "cli.status:STATUS_TIMEOUT_S",
    "copies.findings:Row": "records:FindingRow",
    "copies.findings:ServerId": "records:ServerId",
    "database.prefetched:Row": "records:PrefetchedRow",
    "database.store_identity:Identity": "records:FileIdentity",
    "notifications.outbox:Totals": "records:OutboxTotals",
}
MOVED = {
    **_MOVED_AFTER_0_5_0,
    **_SERVERS_AFTER_0_4_0,
    **_MOVED_AFTER_32406E3,
    **_MOVED_AFTER_0_2_0,
    "cache.fetch:Incoming": "cache.incoming:Fetch",
    "group.copies:CACHED_PATH": "group.peer_caches:CACHED_PATH",
    "group.copies:PeerCaches": "group.peer_caches:PeerCaches",
    "group.wording": "group.replica",
    "data.deletions": "blobs.deletions",
    "data.garbage_removal": "blobs.collector",
    "data.garbage_removal:GarbageRemoval": "blobs.collector:Collector",
    "data.mounts": "blobs.mounts",
    "data.orphans": "blobs.audit",
    "data.orphans:Orphans": "blobs.audit:Audit",
    "data.placement": "blobs.ingest",
    "data.reclaim": "blobs.ledger.reclaim",
    "data.trash": "blobs.ledger.trash",
    "database.garbage": "blobs.ledger.garbage",
    "database.owners": "blobs.ledger.owners",
    "images.staged_data": "blobs.ledger.staged",
    "imports.staging": "data.upload_steps",
    "stores.filesystem": "stores.file_writer",
    "stores.own": "blobs.stores blobs.data",
    **_MOVED_AFTER_0_4_0,
    **_RENAMED_AFTER_0_4_0,
    "takeover.glance:PATCH_HEADERS": "openstack_client.service:PATCH_HEADERS",
    "takeover.glance:PIECE_BYTES": "openstack_client.service:CHUNK_BYTES",
    "takeover.glance:RESPONSE_TIMEOUT_S": "openstack_client.login:RESPONSE_TIMEOUT_S",
}
"""A map from the old place of each moved or renamed module or Python name to its new place. `raftreg.moved` describes
the syntax of the entries.
"""

RETIRED_KEYS = {
    "images.metadefs_dir": "load these files into the registry with `raftreg metadef load`, and remove the key",
    "limits.feed_batch_max": NO_EFFECT,
}
"""The obsolete keys of zonegw.toml, which are ignored with a warning, each with the advice that the warning gives."""

RENAMED_KEYS = {
    "limits.download_idle_max_s": "answer_idle_max_s",
}

_CAPPED_KEYS = {
    "limits.name_max_chars": 255,
    "limits.tag_max_chars": 255,
    "limits.tags_max": 1024,
    "limits.members_max": 1024,
    "limits.properties_max": 1024,
    "limits.metadata_max_bytes": 262_144,
}

METRICS = ("zonegw_reoffered", "zonegw_reoffers_missing", "zonegw_sessions_lost")
"""The former gauges that are now counters ending in `_total`. They are still exported under these old names too."""

# The policy of the first release had its own actions and keywords, which oslo.policy and Glance don't have in this
# form.
RETIRED_ACTIONS = {
    "policy.stage_image": "policy.modify_image decides who may stage data",
    "policy.get_tasks": "policy.tasks_api_access decides who may read and create tasks",
    "policy.set_image_owner": "administrators may set the owner, see policy.context_is_admin",
    "policy.download_deactivated_image": "administrators may download such images, see policy.context_is_admin",
}
_WORDS = {
    "anyone": "@",
    "nobody": "!",
    "admin": "role:admin",
    "writer": "(role:member or role:admin or not role:reader)",
    "owner": "project_id:%(project_id)s",
    "shared": "project_id:%(member_id)s",
}
# These actions have no image as their target, so the keyword `owner` matched no client.
_WITHOUT_IMAGE = ("get_images", "get_metadef_namespaces", "stores_info_detail")


def settings(document: Mapping[str, Any]) -> Settings:
    """Convert a decoded zonegw.toml of any release to the current keys and policy syntax, and warn of outdated
    settings. `document` is not modified.
    """
    found = Settings(document)
    found.retire(RETIRED_KEYS)
    found.rename(RENAMED_KEYS)
    found.cap(_CAPPED_KEYS)
    policy = found.table("policy")
    if "file" not in policy:  # which may define rules with these names
        found.retire(RETIRED_ACTIONS)
    for action, rule in policy.items():
        if action != "file" and isinstance(rule, str) and (translated := _translated(action, rule)):
            policy[action] = translated
            warn(f'policy.{action} has deprecated words: write "{translated}"')
    rows = document.get("property_protections")
    for number, row in enumerate(rows if isinstance(rows, list) else (), 1):
        if isinstance(row, dict) and isinstance(pattern := row.get("pattern"), str) and not _is_anchored(pattern):
            warn(
                f"property_protections[{number}].pattern '{pattern}' matches anywhere in a name, as in Glance; in "
                f"the first 0.1.0 it matched whole names only. Write '^({pattern})$' for whole names, or "
                f"'.*({pattern}).*' for any part"
            )
    return found


def _translated(action: str, rule: str) -> str | None:
    """Translate a policy rule with the first release's keywords, such as "admin or owner", into oslo.policy's syntax.
    Return None if it is not such a rule.
    """
    words = _WORDS | ({"owner": "!"} if action in _WITHOUT_IMAGE else {})
    parts = rule.split()
    terms = parts[::2]
    joints = parts[1::2]
    is_old = all(term in words or term.startswith("role:") for term in terms) and set(joints) <= {"and", "or"}
    if not is_old or len(terms) == len(joints) or words.keys().isdisjoint(terms):
        return None
    return " ".join(words.get(part, part) for part in parts)


def _is_anchored(pattern: str) -> bool:
    """Return whether each alternative of a regular expression begins and ends with an anchor or a wildcard, so that
    `re.search` and `re.fullmatch` accept the same property names.
    """
    outline = re.sub(r"\\.|\[(?:\\.|[^]\\])*\]", "x", pattern)
    groups = 1
    while groups:
        outline, groups = re.subn(r"\([^()]*\)", "x", outline)
    return all(part.startswith(("^", ".*", ".+")) and part.endswith(("$", ".*", ".+")) for part in outline.split("|"))
