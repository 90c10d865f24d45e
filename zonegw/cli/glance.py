"""`zonegw glance`: migrates images from Glance to the gateway, or back."""

from __future__ import annotations

import argparse
import json
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from rich.markup import escape

from raftreg.service import handwritten_files
from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.service.printing import printable, progress_console
from zonegw.cli.connection import Commands, add_login, add_noun, add_verb, exchange, load_config, local_images_ca
from zonegw.errors import ConfigError

if TYPE_CHECKING:
    from zonegw.takeover.gateway import Gateway
    from zonegw.takeover.glance import Glance
    from zonegw.takeover.report import Report

    Work = Callable[[argparse.Namespace, Gateway, Report], None]

# Intervals between progress updates: on a terminal, and in a log.
_PROGRESS_S = 0.2
_LOGGED_PROGRESS_S = 10.0
_STOPPED = "stopped"
_EXAMPLES = """\
  zonegw glance import --os-cloud fra --dry-run
  zonegw glance import --os-cloud fra
  zonegw glance verify --os-cloud fra --data
  zonegw glance finish --os-cloud fra --endpoint http://10.0.1.9:9292
  zonegw glance export --os-cloud fra --endpoint http://10.0.1.9:9292
  zonegw glance undo
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "glance", summary, _EXAMPLES)

    def verb(name: str, text: str, work: Work, **switches: str) -> argparse.ArgumentParser:
        parser = add_verb(verbs, name, text, partial(_run, work))
        for switch, meaning in switches.items():
            parser.add_argument(f"--{switch.replace('_', '-')}", action="store_true", help=meaning)
        return parser

    dry_run = "only show what would be done"
    importing = verb(
        "import",
        "import Glance's images; run it again to import later changes",
        _import,
        dry_run=dry_run,
        replace_metadefs="replace metadata definitions that differ from Glance's, in all zones",
        replace="with --image: take Glance's version, even if the image was changed or deleted here",
        accept_data="with --image: accept data that don't match Glance's hashes, and compute new hashes",
    )
    verifying = verb(
        "verify",
        "compare each image with Glance's, field by field",
        _verify,
        data="also download all data from both sides, and compare them",
    )
    finishing = verb(
        "finish",
        "verify, then take ownership of Glance's data; this can't be undone",
        _finish,
        dry_run=dry_run,
        force="list the problems, and finish anyway; Glance is contacted only if --endpoint is given",
    )
    exporting = verb(
        "export",
        "export the images that were created or changed here to Glance",
        _export,
        dry_run=dry_run,
        all="also export the images that were not changed here, for a new Glance; overwrites Glance's changes",
        delete="delete in Glance the images that were deleted here",
    )
    undoing = verb(
        "undo",
        "remove the imported images from the catalogue; Glance keeps them",
        _undo,
        dry_run=dry_run,
        force="also remove images that were changed or deleted here",
    )
    for parser in (importing, verifying, exporting):
        text = "only this image; may be repeated"
        parser.add_argument("--image", action="append", default=[], type=_uuid, metavar="UUID", help=text)
    for parser in (importing, verifying, finishing, exporting, undoing):
        text = "accept the problems with this ID, such as an image's UUID; may be repeated"
        parser.add_argument("--waive", action="append", default=[], metavar="ID", help=text)
        text = "like --waive, for the ID on each line of this file; # begins a comment"
        parser.add_argument("--waive-file", action="extend", dest="waive", type=_lines, metavar="FILE", help=text)
    for parser in (importing, verifying, finishing, exporting):
        _add_login(parser)
    for parser in (importing, finishing, exporting, undoing):
        declare_irreversible(parser)


def _add_login(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("Glance").add_argument
    add_login(add)
    add("--endpoint", metavar="URL", help="Glance's address, if the service catalogue no longer has it")
    add("--admin-role", metavar="ROLE", default="admin", help="the role that sees all images; default: admin")


def _uuid(text: str) -> str:
    if not re.fullmatch(r"(?i)[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", text):
        raise argparse.ArgumentTypeError(f"{text!r:.60} is not the UUID of an image")
    return text


def _lines(name: str) -> list[str]:
    """Return the lines of a --waive-file without their comments."""
    file = Path(name)
    try:
        text = handwritten_files.read_text(file)
        handwritten_files.require_plain_spaces(text, file)
    except OSError as error:
        raise argparse.ArgumentTypeError(f"{name} can't be read: {error}") from None
    except ConfigError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return [line.partition("#")[0].strip() for line in text.split("\n")]


def _report_of(work: Work, arguments: argparse.Namespace) -> Report:
    """Carry out a command's work, and return its report."""
    from zonegw.takeover.gateway import Gateway
    from zonegw.takeover.report import Report

    config = load_config(arguments)
    gateway = Gateway(partial(exchange, config.data_dir), config.limits.json_body_max_bytes)
    with _progress() as on_progress:
        report = Report(on_progress, arguments.waive)
        try:
            work(arguments, gateway, report)
        except RuntimeError as error:
            if not (report.images or report.problems):
                raise
            report.problems.append((_STOPPED, f"{error}; the command can be repeated"))
    return report


def _confirmed_report_of(work: Work, arguments: argparse.Namespace) -> Report:
    """Find a command's losses in a dry run, and carry it out once the user has accepted them."""
    preview = _report_of(work, argparse.Namespace(**vars(arguments) | {"dry_run": True}))
    if any(subject == _STOPPED for subject, _ in preview.problems):  # its losses are incomplete
        preview.clear_counts()
        return preview
    confirm(arguments, *(_printable(f"{subject}: {reason}") for subject, reason in sorted(preview.losses)))
    return _report_of(work, arguments)


def _run(work: Work, arguments: argparse.Namespace) -> int:
    is_dry = getattr(arguments, "dry_run", False)
    may_lose = work is _export or getattr(arguments, "force", False) or getattr(arguments, "replace", False)
    if may_lose and not (is_dry or arguments.yes):  # with --yes, the report has the losses
        report = _confirmed_report_of(work, arguments)
    else:
        report = _report_of(work, arguments)
    if arguments.json:
        json.dump(report.document() | {"dry_run": is_dry}, sys.stdout, indent=2)  # in pieces: the lists can be long
        print()
    else:
        for kind, entries in (("note", report.notes), ("problem", report.problems)):
            for subject, reason in sorted(entries):
                print(f"{kind}: {_printable(subject)}: {_printable(reason)}")
        print(("dry run, nothing was changed; " if is_dry else "") + report.summary())
    return int(bool(report.problems))


def _printable(text: str) -> str:
    """Escape unprintable characters for the terminal. Reports contain property names, which tenants choose."""
    return "".join(character if character.isprintable() else repr(character)[1:-1] for character in text)


@contextmanager
def _progress() -> Iterator[Callable[[str], None]]:
    """Yield a function that shows a progress summary at a limited rate. There is no progress bar, because Glance
    doesn't report how many images it has.
    """
    console = progress_console()
    last = time.monotonic()
    status = console.status("")

    def show(summary: str) -> None:
        nonlocal last
        if time.monotonic() - last >= (_PROGRESS_S if console.is_terminal else _LOGGED_PROGRESS_S):
            last = time.monotonic()
            if console.is_terminal:
                status.update(escape(printable(summary)))
                status.start()  # not earlier: it would overwrite the password prompt
            else:
                print(f"so far {summary}", file=sys.stderr)

    try:
        yield show
    finally:
        status.stop()


@contextmanager
def _glance(arguments: argparse.Namespace) -> Iterator[Glance]:
    from zonegw.takeover.login import connect_to_glance

    client = connect_to_glance(
        arguments.os_cloud,
        arguments.os_region_name,
        arguments.endpoint,
        arguments.admin_role,
        arguments.os_cacert,
        local_images_ca(arguments),
    )
    with closing(client) as glance:
        glance.check()
        yield glance


def _import(arguments: argparse.Namespace, gateway: Gateway, report: Report) -> None:
    from zonegw.takeover.importing import Import

    options = {name: getattr(arguments, name) for name in ("dry_run", "replace", "accept_data")}
    if (arguments.replace or arguments.accept_data) and not arguments.image:
        raise ConfigError("--replace and --accept-data are for single images: name them with --image")
    with _glance(arguments) as glance:
        one_pass = Import(glance, gateway, report, set(arguments.image), **options)
        one_pass.run(replace_metadefs=arguments.replace_metadefs)


def _verify(arguments: argparse.Namespace, gateway: Gateway, report: Report) -> None:
    from zonegw.takeover.verifying import Verification

    with _glance(arguments) as glance:
        Verification(glance, gateway, report, set(arguments.image), with_data=arguments.data).run()


def _finish(arguments: argparse.Namespace, gateway: Gateway, report: Report) -> None:
    from zonegw.takeover.ending import finish, prove_complete

    is_open = bool(gateway.states())
    if arguments.force:
        _note_ignored_problems(arguments, gateway, report)
    else:
        with _glance(arguments) as glance:
            if is_open and not arguments.endpoint:
                raise RuntimeError(
                    "takeover not completed: the cloud still directs clients to Glance, where a delete would remove "
                    "this zone's data. Freeze Glance and switch the endpoint, then give Glance's address with "
                    "--endpoint"
                )
            prove_complete(glance, gateway, report)
        if report.problems:
            raise RuntimeError("takeover not completed: fix these problems, or accept each with --waive ID")
    report.clear_counts()
    if is_open:
        finish(gateway, report, dry_run=arguments.dry_run)
    else:
        report.notes.append(("nothing to finish", "this zone has no unfinished import"))


def _note_ignored_problems(arguments: argparse.Namespace, gateway: Gateway, report: Report) -> None:
    """Run the checks for `finish --force`, as far as Glance and the data stores respond, and turn their problems into
    notes.
    """
    from zonegw.takeover.ending import prove_complete, verify_without_glance

    has_checked_glance = False
    try:
        if arguments.endpoint:
            with _glance(arguments) as glance:
                prove_complete(glance, gateway, report)
            has_checked_glance = True
    except (RuntimeError, ConfigError) as error:
        report.problem("Glance", str(error))
    try:
        if not has_checked_glance:
            verify_without_glance(gateway, report)
    except RuntimeError as error:
        report.problem("stores", str(error))
    for subject, reason in report.problems:
        report.lose(subject, f"given up: {reason}")
    report.problems.clear()


def _export(arguments: argparse.Namespace, gateway: Gateway, report: Report) -> None:
    from zonegw.takeover.exporting import Export

    with _glance(arguments) as glance:
        export = Export(glance, gateway, report, dry_run=arguments.dry_run)
        export.run(set(arguments.image), everything=arguments.all, delete=arguments.delete)


def _undo(arguments: argparse.Namespace, gateway: Gateway, report: Report) -> None:
    from zonegw.takeover.ending import undo

    undo(gateway, report, force=arguments.force, dry_run=arguments.dry_run)
