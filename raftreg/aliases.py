"""Backward compatibility with earlier releases of `raftreg`: former Python names, settings, metrics and status fields.

Every import of the package loads this module, so it imports very little.
"""

from collections.abc import Mapping
from typing import Any

from raftreg.service.mistakes import warn

_MOVED_AFTER_32406E3 = {
    "api": "api.app", "api_changes": "api.changes", "api_context": "api.context", "api_deletions": "api.deletions",
    "api_drain": "api.drain", "api_forward": "api.forward", "api_images": "api.images",
    "api_integrity": "api.integrity", "api_leader": "api.leader", "api_level": "api.level",
    "api_openapi": "api.openapi", "api_projects": "api.projects", "api_zones": "api.zones",
    "append_window": "raft.append_window", "backup": "backup.create", "backup_file": "backup.file",
    "backup_retention": "backup.retention", "backup_run": "backup.run", "backup_schedule": "backup.schedule",
    "changefeed": "api.changefeed", "cli": "cli.main", "cli_backup": "cli.backup", "cli_block": "cli.block",
    "cli_change": "cli.change", "cli_compact": "cli.compact", "cli_connection": "cli.connection",
    "cli_digest": "cli.digest", "cli_id": "cli.id", "cli_image": "cli.image", "cli_leader": "cli.leader",
    "cli_level": "cli.level", "cli_new_epoch": "cli.new_epoch", "cli_observer": "cli.observer", "cli_peer": "cli.peer",
    "cli_progress": "cli.progress", "cli_project": "cli.project", "cli_recover": "cli.recover",
    "cli_restore": "cli.restore", "cli_session": "cli.session", "cli_verify": "cli.verify", "cli_zone": "cli.zone",
    "client": "client.client", "client_feed": "client.feed", "client_requests": "client.requests",
    "cluster_init": "offline.init", "commands": "state.commands", "compaction": "peer.compaction",
    "damage": "raft.damage", "digests": "raft.digests", "elections": "raft.elections", "endpoints": "client.endpoints",
    "engine": "raft.engine", "feed_filter": "protocol.feed_filter", "http_once": "protocol.http_once",
    "id_forecast": "peer.id_forecast", "integrity": "peer.integrity", "journal": "raft.journal",
    "leadership": "peer.leadership", "leases": "peer.leases", "levels": "peer.levels", "listing": "state.listing",
    "metrics": "api.metrics", "observer_links": "links.observers", "observer_node": "raft.observer_node",
    "observers": "raft.observers", "offline_check": "offline.check", "peer": "peer.peer", "peer_links": "links.voters",
    "positions": "raft.positions", "proposer": "peer.proposer", "queries": "state.queries", "raft": "raft.node",
    "read_rounds": "raft.read_rounds", "reads": "peer.reads", "records": "storage.records",
    "recovery": "offline.recovery", "rejoin": "offline.rejoin", "scrub": "raft.scrub",
    "snapshot_copy": "storage.snapshot_copy", "snapshot_file": "storage.snapshot_file",
    "snapshot_spool": "raft.snapshot_spool", "snapshots": "raft.snapshots", "state_checks": "peer.state_checks",
    "state_context": "state.context", "state_deletions": "state.deletions", "state_epochs": "state.epochs",
    "state_images": "state.images", "state_keys": "state.idempotency", "state_levels": "state.levels",
    "state_machine": "state.machine", "state_numbers": "state.numbers", "state_projects": "state.projects",
    "state_scrub": "state.scrub", "state_sessions": "state.sessions", "state_validation": "state.validation",
    "state_zones": "state.zones", "store": "storage.store", "tables": "state.tables", "transport": "raft.transport",
    "turns": "peer.ticks", "voter_change": "offline.voter_change", "voter_links": "links.from_observer",
    "voter_recovery": "raft.recovery", "voter_set": "raft.voter_set", "wire": "protocol.wire",
}  # fmt: skip

_NOW_IN_SERVICE = """age_clock backoff capacity capacity.defaults capacity.forecast causes listener_limits log_output
logs mapped_file mistakes printing process_end property_schemas service_manager settings settings_text typed_files"""

_MOVED_AFTER_0_4_0 = {
    "api.context": "api.parameters",
    "cli.away": "cli.unreachable_zones",
    "cli.rule_slips": "cli.rule_mistakes",
    "links.patience": "links.timeouts",
    "listeners.answers": "listeners.responses",
    "listeners.garbage": "listeners.gc_tuning",
    "raft.clocks": "raft.clock_skew",
    "service.findings": "model.findings",
    "service.property_schemas": "model.property_schemas",
    "service.public_images": "model.public_images",
    "service.recovery_points": "model.recovery_points",
    "service.server_description": "model.server_description",
    "service.server_disks": "model.server_disks",
    "service.typed_files": "service.handwritten_files",
    "service.typed_values": "service.human_values",
    "state.archived": "state.history.archived",
    "state.archiving": "state.history.archiving",
    "state.base_images": "state.copies.base_images",
    "state.commands": (
        "state.limits state.validators.fields state.validators.image_rules "
        "state.validators.values state.zones.sessions state.schema"
    ),
    "state.definitions": "state.validators.definitions",
    "state.deletions": "state.copies.deletions",
    "state.distribution": "state.copies.distribution",
    "state.epochs": "state.ids.epochs",
    "state.history": "state.history.image_history",
    "state.holdings": "state.copies.holdings",
    "state.image_rows": "state.encoding.image_rows",
    "state.image_rules": "state.validators.image_rules",
    "state.images": (
        "state.images.image_commands state.images.image_writes state.images.image_lookup state.stored_results"
    ),
    "state.imports": "state.images.imports",
    "state.indexes": "state.encoding.indexes",
    "state.kept_acts": "state.history.kept_acts",
    "state.late_hashes": "state.images.late_hashes",
    "state.listing": "state.images.listing",
    "state.locations": "state.images.locations",
    "state.machine": "state.commands state.history.compaction",
    "state.metadefs": "state.images.metadefs",
    "state.numbers": "state.ids.allocator",
    "state.offers": "state.copies.offers",
    "state.places": "state.copies.places",
    "state.prefetched": "state.copies.prefetched",
    "state.projects": "state.images.projects",
    "state.replication": "state.copies.replication",
    "state.retirement": "state.zones.retirement",
    "state.revocations": "state.zones.revocations",
    "state.rule_format": "state.validators.rule_format",
    "state.rules": "state.copies.rules",
    "state.schema.rows": "model.images model.copies",
    "state.schema.servers": "model.copies",
    "state.scrub": "state.integrity.scrub",
    "state.servers.kept": "state.servers.retained_copies",
    "state.servers.shares": "state.servers.shared_volumes",
    "state.servers.uploads": "state.servers.reuploads",
    "state.sessions": "state.zones.sessions",
    "state.tables": "state.encoding.tables state.encoding.index_definitions",
    "state.to_compact": "state.encoding.to_compact",
    "state.validation": "state.integrity.invariants",
    "state.values": "state.validators.values",
    "state.words": "state.encoding.words",
    "state.zones": "state.zones.registration",
}

_RENAMED_AFTER_0_4_0 = {
    "api.bodies:checked": "api.bodies:validate_body",
    "api.context:PATIENCE": "api.context:LEADER_DEADLINE",
    "api.metrics:named": "api.metrics:prefixed_metrics",
    "api.metrics:of_base_images": "api.metrics:base_image_metrics",
    "api.metrics:of_census": "api.metrics:census_metrics",
    "api.metrics:of_ids": "api.metrics:id_metrics",
    "api.metrics:of_rules": "api.metrics:rule_metrics",
    "api.metrics:of_servers": "api.metrics:server_metrics",
    "api.metrics:of_status": "api.metrics:status_metrics",
    "api.rule_checks:check_room": "api.rule_checks:check_rule_limit",
    "backup.create:until_committed": "backup.create:wait_until_committed",
    "backup.newest:note": "backup.newest:record_backup",
    "backup.retention:Kept": "backup.retention:ScheduledBackup",
    "backup.retention:own": "backup.retention:list_own_backups",
    "backup.run:Tell": "backup.run:EmitEvent",
    "cli.away:Away": "cli.unreachable_zones:UnreachableZones",
    "cli.away:AwayZone": "cli.unreachable_zones:UnreachableZone",
    "cli.away:away_lines": "cli.unreachable_zones:describe_unreachable",
    "cli.away:away_of": "cli.unreachable_zones:find_unreachable",
    "cli.backup:described": "cli.backup:describe_backup",
    "cli.backup:verified": "cli.backup:verify_backup",
    "cli.connection:ask": "cli.connection:call_registry",
    "cli.connection:moment": "cli.connection:format_time",
    "cli.connection:shown": "cli.connection:format_cell",
    "cli.level:of_leader": "cli.level:levels_from_leader",
    "cli.new_epoch:resumed": "cli.new_epoch:resume",
    "cli.rule_slips:Slips": "cli.rule_mistakes:MistakeFinder",
    "cli.status:ask_members": "cli.status:query_membership",
    "cli.typed_options:as_meant": "cli.typed_options:normalize_option",
    "cli.unregistered:awaited": "cli.unregistered:wait_for_registration",
    "config_check:verdict": "config_check:summary_line",
    "credentials.certificates:extended": "credentials.certificates:extend_authority",
    "credentials.certificates:make": "credentials.certificates:create_credentials",
    "credentials.certificates:problem_with": "credentials.certificates:validity_problem",
    "credentials.handshake:Accepted": "credentials.handshake:ServerConnection",
    "credentials.handshake:Checked": "credentials.handshake:CheckedConnection",
    "credentials.handshake:ToRegistry": "credentials.handshake:RegistryConnection",
    "credentials.handshake:ToVoter": "credentials.handshake:VoterConnection",
    "credentials.holder:Ask": "credentials.holder:RequestRenewal",
    "credentials.holder:Holder": "credentials.holder:CertificateHolder",
    "credentials.holder:Loaded": "credentials.holder:LoadedCertificates",
    "credentials.renewal:try_out": "credentials.renewal:check_handshake",
    "listeners.answers:Answers": "listeners.responses:ResponseSender",
    "listeners.answers:sent_at_once": "service.aiohttp_internals:try_send_directly",
    "listeners.connections:Site": "listeners.site:Site",
    "listeners.event_loop:Ending": "listeners.event_loop:DeferredClose",
    "listeners.event_loop:keep_end": "listeners.event_loop:deliver_before_close",
    "listeners.garbage:note_taken": "listeners.gc_tuning:count_bytes",
    "listeners.garbage:spare_long_lived": "listeners.gc_tuning:freeze_loaded_objects",
    "listeners.malformed:drop_unbegun": "service.aiohttp_internals:cancel_unstarted_request",
    "listeners.malformed:forget_frames": "service.aiohttp_internals:forget_frames",
    "listeners.malformed:RefusingInTurns": "service.aiohttp_internals:RefusingInTurns",
    "listeners.metrics:rendered": "listeners.metrics:render_metrics",
    "listeners.request_log:broken": "listeners.request_log:note_incomplete",
    "main:only_server": "main:lock_data_dir",
    "offline.declared:lacking": "offline.declared:prepare_start",
    "offline.init:answering": "offline.init:addresses_in_use",
    "offline.init:made_before": "offline.init:existing_cluster_id",
    "offline.init:refuse_answering": "offline.init:check_addresses_unused",
    "offline.joining:leave": "offline.joining:store_invitation",
    "offline.last_epoch:note": "offline.last_epoch:record_epoch",
    "offline.recovery:losses": "offline.recovery:describe_losses",
    "offline.recovery:refuse_answering": "offline.recovery:check_peers_stopped",
    "offline.recovery:survivor": "offline.recovery:read_survivor",
    "offline.voter_change:refuse_answering": "offline.voter_change:check_peers_stopped",
    "peer.leadership:NO_PATIENCE": "peer.leadership:NO_WAIT",
    "peer.waiting:decision_of": "peer.waiting:wait_for_bootstrap_decision",
    "raft.founding:Found": "raft.founding:Bootstrap",
    "raft.founding:may_found": "raft.founding:may_bootstrap",
    "raft.membership:differs_too_much": "raft.membership:why_invalid_change",
    "service.capacity.forecast:RoomForecast": "service.capacity.forecast:FreeSpaceForecast",
    "service.capacity.forecast:described": "service.capacity.forecast:format_forecast",
    "service.logs:chosen": "service.logs:with_options",
    "service.logs:request_ended": "service.logs:log_request",
    "service.mapped_file:complete": "service.mapped_file:pad_truncated",
    "service.mistakes:at": "service.mistakes:with_location",
    "service.printing:parsed": "service.printing:parse_command_line",
    "service.property_schemas:mend": "model.property_schemas:repair_schema",
    "service.settings:described": "service.settings:describe_type",
    "service.settings:stable": "service.settings:absolute_base",
    "service.typed_files:decoded": "service.handwritten_files:decode_text",
    "state.archived:Remains": "state.history.archived:ArchivedImage",
    "state.archived:remember": "state.history.archived:record_archived",
    "state.archiving:Due": "state.history.archiving:DueImage",
    "state.archiving:due": "state.history.archiving:find_due",
    "state.commands:check_attributes": "state.validators.image_rules:NARROW.check_attributes",
    "state.commands:check_metadata_size": "state.validators.image_rules:NARROW.check_metadata_size",
    "state.context:outcome": "state.context:run_handler",
    "state.distribution:judge": "state.copies.distribution:lack_reasons",
    "state.first_release:adopt": "state.first_release:record_rules",
    "state.first_release:follow": "state.first_release:switch_rules",
    "state.first_release:plain": "state.first_release:without_later_fields",
    "state.history:Keeper": "state.history.image_history:HistoryWriter",
    "state.history:Stored": "state.history.image_history:StoredAct",
    "state.idempotency:once": "state.idempotency:run_once",
    "state.image_rules:canonical": "state.validators.image_rules:canonical_uuid",
    "state.images:packed_row": "state.images.image_writes:pack_next_revision",
    "state.kept_acts:carried_over": "state.history.kept_acts:carry_over",
    "state.late_hashes:filled": "state.images.late_hashes:with_late_hashes",
    "state.listing:Reach": "state.images.listing:DataAvailability",
    "state.locations:added": "state.images.locations:with_added",
    "state.locations:check_right": "state.images.locations:check_permission",
    "state.locations:removed": "state.images.locations:with_removed",
    "state.numbers:claim": "state.ids.allocator:check_claim",
    "state.places:is_beyond": "state.copies.places:has_data_outside",
    "state.places:outside": "state.copies.places:independent_remote_copies",
    "state.places:separate": "state.copies.places:independent_copies",
    "state.places:twin_of": "state.copies.places:find_duplicate",
    "state.places:unless_retired": "state.copies.places:places_unless_retired",
    "state.places:updated": "state.copies.places:merge_reported",
    "state.places:without_twins": "state.copies.places:without_duplicates",
    "state.projects:charges": "state.images.projects:updated_usage",
    "state.queries:awaited": "state.queries:unconfirmed_holders",
    "state.queries:is_passed": "state.queries:has_applied",
    "state.replication:count": "state.copies.replication:update_sums",
    "state.replication:heir": "state.copies.replication:successor_zone",
    "state.retirement:part_of_images": "state.zones.retirement:read_image_batch",
    "state.revocations:listed": "state.zones.revocations:list_revocations",
    "state.schema.commands:NewMember": "model.images:MemberChange",
    "state.schema:NewMember": "model.images:MemberChange",
    "state.servers.backups:stamp": "state.servers.backups:set_backup_of",
    "state.servers.changes:deleted": "state.servers.changes:record_deletion",
    "state.servers.changes:follow": "state.servers.changes:update_backups",
    "state.servers.changes:forget_servers": "state.servers.handlers:forget_servers",
    "state.servers.changes:record_drill": "state.servers.handlers:record_drill",
    "state.servers.changes:report_servers": "state.servers.handlers:report_servers",
    "state.servers.changes:set_doubts": "state.servers.handlers:set_doubts",
    "state.servers.changes:set_places": "state.servers.handlers:set_places",
    "state.servers.changes:judge_all_again": "state.servers.changes:reevaluate_all",
    "state.servers.changes:retained": "state.servers.changes:record_retained_copy",
    "state.servers.changes:work": "state.servers.changes:run_work_step",
    "state.servers.reasons:moment": "state.servers.reasons:format_time",
    "state.servers.rows:doubts_of": "state.servers.rows:health_report_of",
    "state.servers.uploads:is_upload": "state.servers.reuploads:is_reupload",
    "state.servers.uploads:remember": "state.servers.reuploads:record_fingerprint",
    "state.servers.verdicts:judge": "state.servers.verdicts:evaluate",
    "state.servers.verdicts:keepers": "state.servers.verdicts:protected_holders",
    "state.values:shown": "state.validators.values:short_repr",
    "state.words:short": "state.encoding.words:encode_string",
    "state.words:short_digits": "state.encoding.words:encode_hex",
    "state.words:spelled": "state.encoding.words:decode_string",
    "storage.directories:filled": "storage.directories:fill_directory",
    "storage.durable:built": "storage.durable:build_atomically",
    "storage.store:committed_state": "storage.state_reader:committed_state",
    "stored_peer:below": "stored_peer:load_peers",
    "stored_peer:facts": "stored_peer:read_from_store",
    "stored_peer:is_sound": "stored_peer:is_intact",
    "stored_peer:readable": "stored_peer:require_readable",
}

_MOVED_AFTER_0_5_0 = {
    "cli.connection:EXIT_STATUSES": "cli.main:EXIT_STATUSES",
    "service.aiohttp_internals": "service.aiohttp_client_internals",
    "service.printing:plain": "service.printing:printable",
    "service.printing": "service.command_line.parsers service.command_line.program",
}
MOVED = {
    **_MOVED_AFTER_0_5_0,
    **_MOVED_AFTER_32406E3,
    **{name: f"service.{name}" for name in _NOW_IN_SERVICE.split()},
    **{name: f"credentials.{name}" for name in ("certificates", "handshake", "lineage")},
    "peer.voter_changes:Peer": "peer.host:Host",
    **_MOVED_AFTER_0_4_0,
    **_RENAMED_AFTER_0_4_0,
}
"""The new location of each moved or renamed module and Python name, by its old one. `raftreg.moved` explains the
syntax.
"""

NO_EFFECT = "remove it"
RETIRED_KEYS = {
    "limits.zones_max": NO_EFFECT,
    "limits.gateways_per_zone_max": NO_EFFECT,
}
"""The obsolete keys of raftreg.toml, which are ignored with a warning, each with the advice for that warning."""


METRICS = ("raftreg_digest_mismatches", "raftreg_scrub_passes")
"""The names of former gauges that are now counters with the suffix `_total`. They are exported under both names."""


def complete_status(status: dict[str, Any]) -> dict[str, Any]:
    """Add the membership and clock fields that a status from the first release, 32406e3, lacks, and return `status`.

    The membership fields follow from the voters' names, since that release can't change its voters while it runs.
    """
    if (voters := status.get("voters")) is not None and "founders" not in voters:
        voters |= {"founders": voters["names"], "learners": [], "incarnations": dict.fromkeys(voters["names"], 1)}
        status["clock"] = {"ahead_s": None, "error_s": None, "voters": {}}
    return status


class Settings:
    """Converts a decoded configuration file of an earlier release to the current format, with a warning for each
    change.

    The result is in `document`. The methods take keys of the form `table.name`.
    """

    def __init__(self, document: Mapping[str, Any]) -> None:
        self.document = {key: dict(value) if isinstance(value, dict) else value for key, value in document.items()}

    def table(self, name: str) -> dict[str, Any]:
        """Return the document's table `name`, or an empty dict if it has no such table."""
        found = self.document.get(name)
        return found if isinstance(found, dict) else {}

    def retire(self, keys: Mapping[str, str]) -> None:
        """Remove obsolete settings. `keys` maps each to the advice for its warning."""
        for key, advice in keys.items():
            table, name = key.split(".")
            if self.table(table).pop(name, None) is not None:
                warn(f"{key} has no effect: {advice}")

    def rename(self, keys: Mapping[str, str]) -> None:
        """Rename settings; `keys` maps each to its new name in the same table. If the file has both, the new one
        wins.
        """
        for key, new in keys.items():
            table, name = key.split(".")
            if name in (values := self.table(table)):
                values.setdefault(new, values.pop(name))
                warn(f"{key} is deprecated: use {table}.{new}")

    def cap(self, keys: Mapping[str, int]) -> None:
        """Lower each setting to its maximum in `keys`. An earlier release accepted higher values, which the registry
        did not honour.
        """
        for key, most in keys.items():
            table, name = key.split(".")
            value = self.table(table).get(name)
            if isinstance(value, int | float) and most < value < float("inf"):
                self.table(table)[name] = most
                warn(f"{key} counts as {most}, not {value}: the registry supports no higher value")


def settings(document: Mapping[str, Any]) -> Settings:
    """Convert a decoded raftreg.toml to the current format, and warn of obsolete keys and values."""
    found = Settings(document)
    found.retire(RETIRED_KEYS)
    found.cap({"limits.idempotency_retention_h": 24})
    return found
