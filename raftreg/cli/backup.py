"""`raftreg backup`: creates and verifies backups."""

from __future__ import annotations

import argparse
import datetime
import sys
import time
from pathlib import Path

from raftreg import config
from raftreg.backup import create as backup
from raftreg.backup import newest
from raftreg.backup.create import Label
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
from raftreg.client.configured import CONFIG_VARIABLE

_EXAMPLES = """\
  raftreg backup create /backup/registry.backup --config /srv/registry/a
  raftreg backup verify /backup/registry.backup
"""
_HOUR_S = 3600


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "backup", summary, _EXAMPLES)
    create = add_command(
        verbs,
        "create",
        "back up the state of a peer on this machine, which may be running",
        _create,
        description="The file is compressed, and gets its final name only when it is complete. The backup reads the "
        "database for at most limits.snapshot_reader_max_s, and keeps limits.disk_reserve_bytes of the disk free. For "
        "scheduled backups, see the table [backup] of the configuration.",
        connected=False,
    )
    create.add_argument("file", metavar="FILE", type=Path, help="the backup file to write")
    create.add_argument(
        "--config", type=Path, metavar="PATH", help=f"the peer's configuration; default ${CONFIG_VARIABLE}"
    )
    create.add_argument("--json", action="store_true", help="print JSON")
    verify = add_command(
        verbs, "verify", "read a whole backup, and check all checksums and the state digest", _verify, connected=False
    )
    verify.add_argument("file", metavar="FILE", type=Path, help="the backup file to check")
    verify.add_argument("--json", action="store_true", help="print JSON")


def _create(arguments: argparse.Namespace) -> int:
    settings = config.load(config_path(arguments))

    def note(label: Label) -> None:
        try:
            newest.record_backup(settings.data_dir, label.cluster_id, label.created_us)
        except OSError as error:
            print(f"raftreg: warning: `raftreg status` won't know of this backup: {error}", file=sys.stderr)

    with bar(f"backup to {arguments.file}") as progress:
        label = backup.create(settings, arguments.file, progress=progress, on_complete=note)
    return print_result(arguments, vars(label), f"{arguments.file} has {describe_backup(label)}")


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
        f"{entries} later log entries, from {label.peer} at {made} ({hours:.1f} hours ago, raftreg {label.release})"
        f"{archive}"
    )
