"""What earlier releases of `raftreg` offered under other names. It works, with a warning that names the new form.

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

MOVED = {
    **_MOVED_AFTER_32406E3,
    **{name: f"service.{name}" for name in _NOW_IN_SERVICE.split()},
    **{name: f"credentials.{name}" for name in ("certificates", "handshake", "lineage")},
    "peer.voter_changes:Peer": "peer.host:Host",
}
"""Modules and Python names; `raftreg.moved` has the forms of an entry."""

NO_EFFECT = "remove it"
RETIRED_KEYS = {
    "limits.zones_max": NO_EFFECT,
    "limits.gateways_per_zone_max": NO_EFFECT,
}
"""Keys of raftreg.toml that are accepted and ignored, with what to do instead."""


METRICS = ("raftreg_digest_mismatches", "raftreg_scrub_passes")
"""Gauges that have become counters, whose names end in `_total`."""


def complete_status(status: dict[str, Any]) -> dict[str, Any]:
    """Add to the status of a peer what that of 32406e3 lacks. Its voters never change while it runs."""
    if (voters := status.get("voters")) is not None and "founders" not in voters:
        voters |= {"founders": voters["names"], "learners": [], "incarnations": dict.fromkeys(voters["names"], 1)}
        status["clock"] = {"ahead_s": None, "error_s": None, "voters": {}}
    return status


class Settings:
    """A decoded configuration file of any release. The methods bring `document` into today's form, and warn
    of each change. Keys have the form `table.name`."""

    def __init__(self, document: Mapping[str, Any]) -> None:
        self.document = {key: dict(value) if isinstance(value, dict) else value for key, value in document.items()}

    def table(self, name: str) -> dict[str, Any]:
        """An empty one if the file has no such table."""
        found = self.document.get(name)
        return found if isinstance(found, dict) else {}

    def retire(self, keys: Mapping[str, str]) -> None:
        for key, advice in keys.items():
            table, name = key.split(".")
            if self.table(table).pop(name, None) is not None:
                warn(f"{key} has no effect: {advice}")

    def rename(self, keys: Mapping[str, str]) -> None:
        """Each key has a new name in the same table, which wins if both are there."""
        for key, new in keys.items():
            table, name = key.split(".")
            if name in (values := self.table(table)):
                values.setdefault(new, values.pop(name))
                warn(f"{key} is deprecated: use {table}.{new}")

    def cap(self, keys: Mapping[str, int]) -> None:
        """An earlier release accepted higher values of these keys, which the registry did not honour."""
        for key, most in keys.items():
            table, name = key.split(".")
            value = self.table(table).get(name)
            if isinstance(value, int | float) and most < value < float("inf"):
                self.table(table)[name] = most
                warn(f"{key} counts as {most}, not {value}: the registry supports no more")


def settings(document: Mapping[str, Any]) -> Settings:
    """A decoded raftreg.toml in today's form."""
    found = Settings(document)
    found.retire(RETIRED_KEYS)
    found.cap({"limits.idempotency_retention_h": 24})
    return found
