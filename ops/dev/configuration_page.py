"""`python -m ops.dev.configuration_page` writes docs/configuration.md from the types of both configurations."""

from __future__ import annotations

from dataclasses import replace
from fnmatch import fnmatchcase

from chaos.checkout import ROOT
from raftreg.cli import keys as peer_keys
from raftreg.service.settings_text import Entry, Section
from zonegw.cli import keys as gateway_keys

PAGE = ROOT / "docs" / "configuration.md"
_INTRODUCTION = """\
<!-- Generated from the configuration types by `python -m ops.dev.configuration_page`. Don't edit. -->
# Configuration

The keys of [raftreg.toml](#raftregtoml) and [zonegw.toml](#zonegwtoml) that sites set. The `init` commands write both
files with addresses and certificates filled in. `raftreg config keys` and `zonegw config keys` describe **all keys**,
with their types; `zonegw config keys cache` only those with that word in their name.

A path is relative to the directory of the file. The name of a key ends with its unit: `_s` is seconds, `_h` hours. A
*required* key of an optional table is needed only with it. Defaults are in brackets. Files may be in UTF-8 or,
with a byte-order mark, in UTF-16, and have any line ends.

A process reads its file when it starts. Before you restart it, `raftreg config check DIR` or `zonegw config check`
lists the mistakes in keys and policy; once those are right, in other files, certificates and addresses.
A [reload](guide/install.md#debian-package) suffices for policy and property protections.
"""
# The keys on the page, as patterns of their full names.
_OF_PEERS = """
    declared raft.listen api.listen monitoring.listen backup.* log.* timing.raft_m??_timeout_s
    limits.db_soft_limit_bytes limits.map_size_bytes limits.disk_reserve_bytes limits.history_keep_s
    limits.archive_after_s
    limits.snapshot_reader_max_s limits.connections_max
"""
_OF_GATEWAYS = """
    zone gateway data_dir policy property_protections images.* registry.* interzone.* monitoring.listen log.*
    auth.methods auth.tokens_file auth.keystone.url auth.keystone.user auth.keystone.project auth.keystone.*_file
    auth.keystone.application_credential_id auth.keystone.offline_token_max_h
    import.methods import.web_download.allow* cache.* cors.allowed_origin deletion.* scrub.* inspection.*
    import.unpack import.convert_to import.inject* import.*_max_* import.work_directory notifications.*
    quotas.image_* quotas.projects quotas.keystone quotas.keystone_region
    group.name group.authority group.*_peers
    group.directory group.*_listen group.copies* group.repair_bytes_per_s group.drain_max_s stores.*
    limits.store_soft_limit_bytes limits.store_map_size_bytes limits.disk_reserve_bytes limits.queue_depth_max
    limits.queue_retain_h limits.runway_h limits.image_max_bytes limits.data_*_max_bytes limits.connections_max
"""


def page() -> str:
    """The text of the page."""
    parts = [_INTRODUCTION]
    for file, sections in (
        ("raftreg.toml", _chosen(peer_keys.sections(), _OF_PEERS.split())),
        ("zonegw.toml", _chosen(gateway_keys.sections(), _OF_GATEWAYS.split())),
    ):
        parts += [f"## {file}\n", *map(_table, sorted(sections, key=_place))]
    return "\n".join(parts)


def _chosen(sections: list[Section], patterns: list[str]) -> list[Section]:
    """The sections with the keys that match. Raises ValueError for a pattern without a key."""
    names = {section.full_name(entry) for section in sections for entry in section.entries}
    matches = {pattern: {name for name in names if fnmatchcase(name, pattern)} for pattern in patterns}
    if unused := [pattern for pattern, found in matches.items() if not found]:
        raise ValueError(f"no key matches {', '.join(unused)}: correct the patterns in {__file__}")
    shown = set().union(*matches.values())
    kept = (replace(one, entries=[key for key in one.entries if one.full_name(key) in shown]) for one in sections)
    return [section for section in kept if section.entries]


def _place(section: Section) -> bool:
    """Limits and timing come last."""
    return section.key.endswith(("limits", "timing"))


def _table(section: Section) -> str:
    lines = [f"### `[{section.key}]`", ""] if section.key else []
    lines += [section.meaning, ""] if section.meaning else []
    lines += [*map(_item, section.entries), ""]
    return "\n".join(lines)


def _item(entry: Entry) -> str:
    default = " (*required*)" if entry.required else f" (`{entry.default}`)" if entry.default else ""
    choices = f" {entry.type.capitalize()}." if "one of" in entry.type else ""
    return f"- **`{entry.name}`**{default}: {entry.meaning}{choices}"


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
