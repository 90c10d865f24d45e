"""`zonegw glance`: take over from a Glance, and go back."""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import TYPE_CHECKING

from raftreg.service.printing import plain, progress_console
from zonegw.cli.connection import Commands, add_noun, add_verb, configured, exchange

if TYPE_CHECKING:
    from zonegw.takeover.gateway import Gateway
    from zonegw.takeover.glance import Glance
    from zonegw.takeover.report import Report

    Work = Callable[[argparse.Namespace, Gateway, Report], None]

# Between two lines of progress: on a terminal, and in a log.
_PROGRESS_S, _LOGGED_PROGRESS_S = 0.2, 10.0
_EXAMPLES = """\
  zonegw glance import --os-cloud fra --dry-run
  zonegw glance import --os-cloud fra
  zonegw glance verify --os-cloud fra --data
  zonegw glance finish --os-cloud fra --endpoint http://10.0.1.9:9292
  zonegw glance export --os-cloud fra --endpoint http://10.0.1.9:9292
  zonegw glance undo
"""


def add(commands: Commands) -> None:
    verbs = add_noun(commands, "glance", "take over the images of a Glance, or go back to it", _EXAMPLES)

    def verb(name: str, text: str, work: Work, **switches: str) -> argparse.ArgumentParser:
        parser = add_verb(verbs, name, text, partial(_run, work))
        for switch, meaning in switches.items():
            parser.add_argument(f"--{switch.replace('_', '-')}", action="store_true", help=meaning)
        return parser

    dry_run = "only show what would be done"
    importing = verb(
        "import", "bring Glance's images into the catalogue; repeat it for what has changed", _import, dry_run=dry_run,
        replace_metadefs="replace metadata definitions that differ from Glance's, in all zones",
    )  # fmt: skip
    verifying = verb(
        "verify", "compare each image with Glance's, field by field", _verify,
        data="also download all data from both sides, and compare them",
    )  # fmt: skip
    finishing = verb(
        "finish", "verify, then make Glance's data this zone's own; there is no undo after it", _finish,
        dry_run=dry_run, force="don't ask Glance, and give up what was not imported",
    )  # fmt: skip
    exporting = verb(
        "export", "bring the images that were made or changed here into a Glance", _export, dry_run=dry_run,
        all="also imported images that were not changed, for a new Glance",
        delete="delete in Glance the imported images that were deleted here",
    )  # fmt: skip
    verb(
        "undo", "take the imported images out of the catalogue; Glance keeps all", _undo, dry_run=dry_run,
        force="also images that were changed or deleted here",
    )  # fmt: skip
    for parser in (importing, verifying, exporting):
        text = "only this image; may be repeated"
        parser.add_argument("--image", action="append", default=[], type=_uuid, metavar="UUID", help=text)
    for parser in (importing, verifying, finishing, exporting):
        _add_login(parser)


def _add_login(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("Glance").add_argument
    add("--os-cloud", metavar="NAME", help="a cloud of clouds.yaml; default: $OS_CLOUD, or the other variables OS_*")
    text = "default: $OS_REGION_NAME, or that of the cloud"
    add("--os-region-name", metavar="NAME", default=os.environ.get("OS_REGION_NAME"), help=text)
    text = "the CA of Keystone and Glance; default: $OS_CACERT, or that of the cloud"
    add("--os-cacert", metavar="FILE", default=os.environ.get("OS_CACERT"), help=text)
    add("--endpoint", metavar="URL", help="Glance's address, if the service catalogue no longer has it")
    add("--admin-role", metavar="ROLE", default="admin", help="the role that sees all images; default: admin")


def _uuid(text: str) -> str:
    if not re.fullmatch(r"(?i)[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", text):
        raise argparse.ArgumentTypeError(f"{text!r:.60} is not the UUID of an image")
    return text


def _run(work: Work, arguments: argparse.Namespace) -> int:
    from zonegw.takeover.gateway import Gateway
    from zonegw.takeover.report import Report

    config = configured(arguments)
    gateway = Gateway(partial(exchange, config.data_dir), config.limits.json_body_max_bytes)
    with _progress() as on_progress:
        report = Report(on_progress)
        try:
            work(arguments, gateway, report)
        except RuntimeError as error:
            if not report.images:
                raise
            report.problems.append(("stopped", f"{error}; the command can be repeated"))
    is_dry = getattr(arguments, "dry_run", False)
    if arguments.json:
        json.dump(report.document() | {"dry_run": is_dry}, sys.stdout, indent=2)  # in pieces: the lists can be long
        print()
    else:
        for kind, found in (("note", report.notes), ("problem", report.problems)):
            for subject, reason in sorted(found):
                print(f"{kind}: {_printable(subject)}: {_printable(reason)}")
        print(("dry run, nothing was changed; " if is_dry else "") + report.summary())
    return int(bool(report.problems))


def _printable(text: str) -> str:
    """Tenants choose the names of properties."""
    return "".join(one if one.isprintable() else repr(one)[1:-1] for one in text)


@contextmanager
def _progress() -> Iterator[Callable[[str], None]]:
    """Glance does not tell how many images it has, so there is no bar."""
    console, last = progress_console(), time.monotonic()
    status = console.status("")

    def show(summary: str) -> None:
        nonlocal last
        if time.monotonic() - last >= (_PROGRESS_S if console.is_terminal else _LOGGED_PROGRESS_S):
            last = time.monotonic()
            if console.is_terminal:
                status.update(plain(summary))
                status.start()  # not earlier: it would overwrite the question for a password
            else:
                print(f"so far {summary}", file=sys.stderr)

    try:
        yield show
    finally:
        status.stop()


@contextmanager
def _glance(arguments: argparse.Namespace) -> Iterator[Glance]:
    from zonegw.takeover.login import logged_in

    found = logged_in(
        arguments.os_cloud, arguments.os_region_name, arguments.endpoint, arguments.admin_role, arguments.os_cacert
    )
    with closing(found) as glance:
        glance.check()
        yield glance


def _import(arguments: argparse.Namespace, gateway: Gateway, report: Report) -> None:
    from zonegw.takeover.importing import Import

    with _glance(arguments) as glance:
        one_pass = Import(glance, gateway, report, set(arguments.image), dry_run=arguments.dry_run)
        one_pass.run(replace_metadefs=arguments.replace_metadefs)


def _verify(arguments: argparse.Namespace, gateway: Gateway, report: Report) -> None:
    from zonegw.takeover.verifying import Verification

    with _glance(arguments) as glance:
        Verification(glance, gateway, report, set(arguments.image), with_data=arguments.data).run()


def _finish(arguments: argparse.Namespace, gateway: Gateway, report: Report) -> None:
    from zonegw.takeover.ending import finish
    from zonegw.takeover.verifying import Verification

    if not gateway.states():
        report.notes.append(("nothing to finish", "`zonegw glance verify` shows whether all images were imported"))
    elif not arguments.force:
        with _glance(arguments) as glance:
            if not arguments.endpoint:
                raise RuntimeError(
                    "nothing was finished: the cloud still leads clients to Glance, where a delete would remove this "
                    "zone's data. Freeze Glance and switch the endpoint, then give Glance's address with --endpoint"
                )
            Verification(glance, gateway, report).run()
        if report.problems:
            raise RuntimeError("nothing was finished: mend these problems, or accept them with --force")
        report.clear()
    finish(gateway, report, dry_run=arguments.dry_run)


def _export(arguments: argparse.Namespace, gateway: Gateway, report: Report) -> None:
    from zonegw.takeover.exporting import Export

    with _glance(arguments) as glance:
        export = Export(glance, gateway, report, dry_run=arguments.dry_run)
        export.run(set(arguments.image), everything=arguments.all, delete=arguments.delete)


def _undo(arguments: argparse.Namespace, gateway: Gateway, report: Report) -> None:
    from zonegw.takeover.ending import undo

    undo(gateway, report, force=arguments.force, dry_run=arguments.dry_run)
