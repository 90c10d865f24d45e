"""`raftreg backup`: creates and verifies backups."""

from __future__ import annotations

import argparse
import asyncio
import datetime
import sys
import time
from pathlib import Path

from raftreg import config, errors, stored_peer
from raftreg.backup import create as backup
from raftreg.backup import newest
from raftreg.backup.create import BackupError, Label
from raftreg.backup.folder import files_beside, folder_name
from raftreg.cli.connection import (
    DONE,
    FAILED,
    Commands,
    add_command,
    add_noun,
    config_path,
    print_result,
)
from raftreg.cli.progress import bar
from raftreg.client import Client
from raftreg.client.configured import CONFIG_VARIABLE
from raftreg.config import PeerConfig
from raftreg.credentials.certificates import api_client_context
from raftreg.credentials.renewed import WithRenewal
from raftreg.peer.rollback_guard import stored_rollback
from raftreg.service.settings import split_address

_EXAMPLES = """\
  raftreg backup create /backup/registry.backup --config /srv/registry/a
  raftreg backup verify /backup/registry.backup
"""
_HOUR_S = 3600
# How long a peer may take to prove that it is current. That is enough for an election.
_CONFIRMATION_MAX_S = 10.0
_CONFIRMATION_POLL_S = 0.1
_LOOPBACK_OF = {"0.0.0.0": "127.0.0.1", "::": "[::1]"}


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "backup", summary, _EXAMPLES)
    create = add_command(
        verbs,
        "create",
        "back up the state of a running peer on this machine",
        _create,
        description="The backup has every write that the registry acknowledged before the command began. If the peer "
        "can't confirm that, the command fails. The file is compressed, and gets its final name only when it is "
        "complete. The backup reads the database for at most limits.snapshot_reader_max_s, and keeps "
        "limits.disk_reserve_bytes of the disk free. For scheduled backups, see the table [backup] of the "
        "configuration.",
        connected=False,
    )
    create.add_argument("file", metavar="FILE", type=Path, help="the backup file to write")
    create.add_argument(
        "--config", type=Path, metavar="PATH", help=f"the peer's configuration; default ${CONFIG_VARIABLE}"
    )
    create.add_argument(
        "--allow-stale",
        action="store_true",
        help="also back up a peer that is stopped, removed, partitioned or lagging; the backup has its true age",
    )
    create.add_argument("--json", action="store_true", help="print JSON")
    verify = add_command(
        verbs, "verify", "read a whole backup, and check all checksums and the state digest", _verify, connected=False
    )
    verify.add_argument("file", metavar="FILE", type=Path, help="the backup file to check")
    verify.add_argument("--json", action="store_true", help="print JSON")


def _create(arguments: argparse.Namespace) -> int:
    settings = config.load(config_path(arguments))
    current_us = _current_us(settings, allow_stale=arguments.allow_stale)

    def note(label: Label) -> None:
        try:
            newest.record_backup(settings.data_dir, label.cluster_id, label.created_us)
        except OSError as error:
            print(f"raftreg: warning: `raftreg status` won't know of this backup: {error}", file=sys.stderr)

    with bar(f"backup to {arguments.file}") as progress:
        label = backup.create(settings, arguments.file, current_us=current_us, progress=progress, on_complete=note)
    return print_result(arguments, vars(label), f"{arguments.file} has {describe_backup(label)}")


def _current_us(settings: PeerConfig, *, allow_stale: bool) -> int:
    """Return a time at which a peer had every acknowledged write, or 0 if none is known.

    Without `allow_stale`, that time is after this call began. Raises BackupError otherwise, and StoreError.
    """
    with stored_peer.opened(settings) as store:
        cluster_id = store.identity.cluster_id
        rollback = stored_rollback(settings.data_dir, store.identity)
    if rollback is not None and allow_stale:
        return 0
    if rollback is not None:
        raise BackupError(
            f"the registry was rolled back, so it lacks acknowledged writes: {rollback.evidence}. No backup was made: "
            "an earlier backup may be more complete. Pass --allow-stale to save this state anyway"
        )
    began_us = time.time_ns() // 1000
    deadline = time.monotonic() + _CONFIRMATION_MAX_S
    current_us = 0
    why = "is not running"
    while stored_peer.in_use(settings.data_dir) and time.monotonic() < deadline:
        try:
            current_us = asyncio.run(_ask_current_us(settings, cluster_id))
            why = "is partitioned, lags behind, or has no leader"
        except errors.RegistryError as error:
            why = f"doesn't report its status ({error.message})"
        if allow_stale or current_us >= began_us:
            break
        time.sleep(_CONFIRMATION_POLL_S)
    if not allow_stale and current_us < began_us:
        raise BackupError(
            f"peer {settings.name} {why}, so it may lack writes that the registry has acknowledged. No backup was "
            "made: take it from another peer, or pass --allow-stale to save this peer's older state"
        )
    return current_us


async def _ask_current_us(settings: PeerConfig, cluster_id: str) -> int:
    """Ask a peer on this machine when a quorum last confirmed its state. Return 0 for never. Raises RegistryError."""
    host, port = split_address(settings.api_listen)
    address = f"{_LOOPBACK_OF[host]}:{port}" if host in _LOOPBACK_OF else settings.api_listen
    tls = api_client_context(WithRenewal(settings.tls, settings.data_dir)) if settings.api_tls else None
    url = f"{'https' if tls else 'http'}://{address}"
    async with Client([url], ssl=tls, deadline_s=_CONFIRMATION_MAX_S, cluster_id=cluster_id) as client:
        asked_s = time.time()
        status = await client.status()
    if status["name"] != settings.name or status["staleness_s"] is None:
        return 0
    return int((asked_s - status["staleness_s"]) * 1e6)


def _verify(arguments: argparse.Namespace) -> int:
    label, rows, lacking = verify_backup(arguments.file)
    document = {**vars(label), "rows": rows, "archive_not_found": lacking}
    print_result(arguments, document, verdict(arguments.file, label, rows, lacking))
    return FAILED if lacking else DONE


def verify_backup(file: Path) -> tuple[Label, int, list[str]]:
    """Verify a backup of the registry.

    Returns its metadata (`Label`), its number of rows, and the names of the archive files that should be beside it, but
    are missing or corrupt.
    """
    with bar(f"reading {file}") as progress:
        label, rows = backup.verify(file, progress)
    if not label.archive_beside:
        return label, rows, []
    with bar("reading its archive files") as progress:
        return label, rows, [name for name, data in files_beside(file, progress) if data is None]


def verdict(file: Path, label: Label, rows: int, lacking: list[str]) -> str:
    """Return the message that describes a verified backup, with advice if archive files are missing (`lacking`)."""
    state = "lacks archive files, and has everything else" if lacking or label.archive_missing else "is complete"
    lines = [f"{file} {state}: {describe_backup(label)}, {rows} rows"]
    if lacking:
        folder = file.parent / folder_name(label.cluster_id, label.peer)
        lines += [
            f"{len(lacking)} archive files are missing, unreadable or corrupt in {folder}, such as {lacking[0]}. They "
            "have only the histories of deleted images",
            f"copy that folder from the backup directory of {label.peer}, or its files from store/archive of any peer. "
            "After a restore, start the peers, copy them into store/archive of one voter, and let its user own them",
        ]
    return "\n  ".join(lines)


def describe_backup(label: Label) -> str:
    """Describe a backup in one line."""
    made = datetime.datetime.fromtimestamp(label.created_us / 1e6, datetime.UTC).isoformat(timespec="seconds")
    hours = label.age_s(time.time_ns() // 1000) / _HOUR_S
    entries = label.log_last - label.log_index
    archive = f", {label.archive_bytes} bytes of archive" if label.archive_bytes else ""
    if label.archive_beside:
        archive = f", naming {label.archive_beside} archive files beside it"
    if label.archive_missing:
        archive += f", WITHOUT {label.archive_missing} archive files that were missing or corrupt on {label.peer}"
    return (
        f"cluster {label.cluster_id}, epoch {label.epoch}, revision {label.revision}, {label.images} images and "
        f"{entries} later log entries, from {label.peer}, with the writes until {made} ({hours:.1f} hours ago, "
        f"raftreg {label.release}){archive}"
    )
