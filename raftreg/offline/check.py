"""Verifies the whole store of a stopped peer without changing its rows."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from raftreg.archive.directory import Directory
from raftreg.migrations import outdated
from raftreg.migrations.store import has_false_alarm, matches_digest
from raftreg.state import machine
from raftreg.state.history import archived
from raftreg.state.integrity.scrub import Pass
from raftreg.storage.errors import StoreError
from raftreg.storage.store import Store
from raftreg.stored_peer import needs_migration, require_readable

_STEP_ROWS = 5_000
_STEP_BYTES = 8 << 20


@dataclass
class Report:
    """The result of checking a store. `findings` describes the corruption found, and is empty if the store is
    intact. `loss` says why its write-ahead file may lack acknowledged writes. `migration` says what to do if it
    needs one; its rows are then only compared with their digest.
    """

    peer: str
    applied: int = 0
    log_entries: int = 0
    rows: int = 0
    digest: str | None = None
    findings: list[str] = field(default_factory=list)
    archive_missing: list[str] = field(default_factory=list)
    loss: str | None = None
    migration: str | None = None


def check(data_dir: Path, progress: Callable[[int, int], None] = lambda _done, _total: None) -> Report:
    """Check a stopped peer's store for corruption: its Raft log and metadata, the digest, indexes and invariants of its
    state, and its archive files.

    `progress(rows read, rows in total)` is called periodically. All images are in memory while they are compared.
    Raises StoreError when the store cannot be opened.
    """
    store = require_readable(Store(data_dir, map_size_bytes=0, read_only=True), any_level=True)
    try:
        report = Report(store.identity.peer, loss=store.loss)
        _check_log(store, report)
        if needs_migration(store):
            _check_outdated_rows(store, report)
        else:
            _check_rows(store, report, progress)
        if not report.findings:
            _check_archive(store, Directory(data_dir), report)
        marked = store.damage()
        if marked is not None and (report.findings or not has_false_alarm(store)):
            report.findings.insert(0, f"this peer stopped for good because {marked}")
        return report
    finally:
        store.close()


def _check_archive(store: Store, directory: Directory, report: Report) -> None:
    for name in [file.name for file in archived.files(store.view()) if file.images]:
        try:
            directory.read(name)
        except OSError:
            report.archive_missing.append(name)


def _check_log(store: Store, report: Report) -> None:
    try:
        entries = store.load_log()
        report.log_entries = len(entries)
        store.check_log(entries, lambda view: outdated.read_any_head(view).applied)
    except StoreError as error:
        report.findings.append(str(error))


def _check_outdated_rows(store: Store, report: Report) -> None:
    report.migration = outdated.advice(store)
    report.applied = outdated.read_any_head(store.view()).applied
    report.rows = store.state_rows()
    if not matches_digest(store.view()):
        report.findings.append("the rows of the state are not those that its digest was made of")


def _check_rows(store: Store, report: Report, progress: Callable[[int, int], None]) -> None:
    view = store.view()
    run = Pass()
    total = store.state_rows()
    try:
        while not run.step(view, _STEP_ROWS, _STEP_BYTES):
            progress(run.rows, total)
        progress(total, total)
        applied = machine.applied_index(view)
        report.digest = machine.digest(view)
        report.applied = applied
        if not run.findings:
            machine.validate_state(view)
    except AssertionError as broken:
        run.findings.append(f"the state contradicts itself: {broken}")
    except Exception as error:
        # Decoding a corrupt row can raise any exception.
        run.findings.append(f"the state cannot be read: {error!r}")
    report.rows = run.rows
    report.findings += run.findings
