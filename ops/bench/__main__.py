"""`make bench`: measure against an earlier release, etcd, PostgreSQL and Glance, and check the targets.

    make bench                     everything, in 80 minutes; QUICK=1: in 20 minutes, with one short turn each
    make bench ARGS="registry --no-rivals --work create"
    make bench ARGS="registry gateway --no-rivals --baseline d10d4f1"
    make bench ARGS=slow-syncs     creates when each sync takes 2 ms, beside etcd; needs strace
    make bench ARGS=wear           the bytes that the disks of peers and zones get, beside etcd; needs root
    make bench ARGS=calls          the Python calls for each kind of request, beside the last release
    make bench ARGS=scrapes        the CPU time of a scrape with 1,000 zones, beside the last release
    make bench ARGS=shortcuts      what each use of aiohttp's internals for speed gains
    make bench ARGS=ceph           a Ceph store beside Glance's, and what a nearly empty disk costs
    make bench ARGS=data           one upload and download beside sha512 alone, Glance and nginx
    make bench ARGS=dedup          what backups cost, beside restic; needs 20 GB of disk, and once root and debootstrap
    make bench ARGS="dedup --work night --disk-mib 10240"
    make bench ARGS=state          the bytes of a live and of a deleted image at a peer
    make bench ARGS=distance       latency and throughput with delay between the peers
    make bench ARGS=wan            drain, first copy and prefetch on four slow links, beside plain TCP; needs root
    make bench ARGS="wan --link dsl --work drain"
    make bench ARGS=traffic        the bytes on a connected zone's link, idle and for each backup; needs root
    make bench ARGS=restricted     a restricted zone's start and a new list, beside 30,000 and 300,000 foreign images
    make bench ARGS=faults         the longest pause of writes under nine faults, beside etcd; needs root
    make bench ARGS=overload       useful throughput and p99 for 8 to 2,048 clients, beside etcd; 20 minutes
    make bench ARGS="overload --only-ours --work id"
    make bench ARGS=routes         the cost of each route and reading command, and floods of the costliest; 10 minutes
    make bench ARGS="routes --work floods --route 'GET /v2/images ' --sizes 10000"

The earlier release runs with its own dependencies on the same Python. The last line ends with PASS, MISSED (a target;
expect that on two cores), INCOMPLETE (a target was not measured) or FAIL (an error or a wrong response). Only FAIL
changes the exit status. The method is described in docs/performance.md.
"""

from __future__ import annotations

import argparse
import dataclasses
import math
import re
import shlex
import sys
import time
from collections.abc import Sequence
from functools import partial

from chaos.checkout import commit
from chaos.cluster.wan.profiles import PROFILES
from ops.bench import baseline, data, etcd, glance, overload, parts, postgresql, report, targets, wan
from ops.bench.dedup import run as dedup
from ops.bench.faults import run as faults
from ops.bench.load import Missing
from ops.bench.parts import PARTS, Plan
from ops.bench.routes import catalogue
from ops.bench.routes import run as routes
from ops.bench.targets import Figures
from ops.measure import retired, runner


def _positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is not a number above 0")
    return float(text)


def _at_least(least: int, text: str) -> int:
    if not text.isdecimal() or int(text) < least:
        raise argparse.ArgumentTypeError(f"{text} is not a whole number of at least {least}")
    return int(text)


def _sizes(text: str) -> tuple[int, ...]:
    return tuple(sorted({_at_least(catalogue.SIZE_MIN, size) for size in text.split(",")}))


def _pattern(text: str) -> str:
    try:
        return re.compile(text).pattern
    except re.error as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not a regular expression: {error}") from None


def _commit(text: str) -> str:
    if not re.fullmatch(r"[0-9a-f]{7,40}", text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a commit; docs/guide/upgrade.md has those of the releases")
    return text


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m ops.bench", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    works = [*dict.fromkeys(work.key for work, _ in (*targets.TO_ETCD, *targets.GATEWAY)), *dedup.WORKS]
    works += [*wan.WORKS, *faults.WORKS, overload.LIGHT, *routes.WORKS]
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; default: all")
    parser.add_argument("--quick", action="store_true", help="fewer and shorter measurements")
    parser.add_argument("--only-ours", action="store_true", help="run no other system or release")
    parser.add_argument("--no-rivals", action="store_true", help="registry, gateway, faults: without other products")
    parser.add_argument(
        "--baseline", type=_commit, default=targets.BASELINE_COMMIT, metavar="COMMIT",
        help="the earlier release (default %(default)s); against another, each target is to be no slower",
    )  # fmt: skip
    parser.add_argument("--work", action="append", default=[], choices=works, help="only this work; can be repeated")
    parser.add_argument("--link", action="append", choices=PROFILES, help="in wan: only this link; can be repeated")
    parser.add_argument("--seconds", type=_positive, help=f"length of one turn (default {parts.FULL.turn_s})")
    parser.add_argument(
        "--steady", type=_positive, default=0.0, metavar="SECONDS",
        help="further load in the part registry, to count elections; the target asks for 3600",
    )  # fmt: skip
    parser.add_argument("--days", type=partial(_at_least, 2), help="of the real server in dedup (default 7)")
    parser.add_argument("--disk-mib", type=partial(_at_least, 32), help="of the image in its work night (default 1024)")
    parser.add_argument("--backups", type=partial(_at_least, 150), help="in its work sweep (default 3000)")
    parser.add_argument(
        "--compression", choices=("zstd", "zlib"), help="in its works compression and rollout (default zlib)"
    )
    parser.add_argument("--images", type=partial(_at_least, 10_000), help="in the part state (default 20000)")
    parser.add_argument("--sizes", type=_sizes, help="in routes: the catalogues' images (default 10000,100000)")
    parser.add_argument("--route", type=_pattern, metavar="REGEX", help="in routes: only the rows that match")
    parser.add_argument("--floods", type=partial(_at_least, 1), help="in routes: how many are flooded (default 10)")
    parser.add_argument("--write", action="store_true", help="write the figures and plots into docs/performance.md")
    parser.add_argument("--install", action="store_true", help="install the systems to compare with, and end")
    return parser


def main(arguments: Sequence[str]) -> int:
    parser = _parser()
    options = parser.parse_intermixed_args(arguments)
    try:
        names = retired.resolve("bench", options.parts, PARTS)
    except ValueError as error:
        parser.error(str(error))
    if options.install:
        return _install(options.baseline)
    if not names:
        return 0
    if options.write:
        try:
            for mark in (
                report.BEGIN,
                report.BEGIN_BACKUPS,
                report.BEGIN_WAN,
                report.BEGIN_FAULTS,
                report.BEGIN_OVERLOAD,
                report.BEGIN_ROUTES,
            ):
                report.around_generated(report.RESULTS, mark)
        except (OSError, ValueError) as error:
            parser.error(str(error))
    plan = parts.QUICK if options.quick else parts.FULL
    series = {
        name: value for name in ("days", "disk_mib", "backups", "compression") if (value := getattr(options, name))
    }
    plan = dataclasses.replace(
        plan, turn_s=options.seconds or plan.turn_s, steady_s=options.steady, compares=not options.only_ours,
        has_rivals=not options.no_rivals, works=tuple(options.work), series=dataclasses.replace(plan.series, **series),
        state_images=options.images or plan.state_images, baseline=options.baseline,
    )  # fmt: skip
    chosen = {"images": options.sizes, "pattern": options.route, "flooded": options.floods}
    routes_size = dataclasses.replace(plan.routes_size, **{name: value for name, value in chosen.items() if value})
    plan = dataclasses.replace(plan, routes_size=routes_size)
    if options.link:
        links = tuple(dict.fromkeys(options.link))
        plan = dataclasses.replace(plan, wan_size=dataclasses.replace(plan.wan_size, links=links))
    command = f"make bench ARGS={shlex.quote(shlex.join(arguments))}" if arguments else "make bench"
    run = f"`{command}` on commit {commit()}; {report.machine()}"
    print(run, flush=True)
    figures = _measure(names, plan)
    report.show(figures)
    if options.write:
        report.write(figures, run)
    print(figures.verdict())
    return 1 if figures.problems else 0


def _install(release: str) -> int:
    """Install the systems to compare with, and return the exit status."""
    status = 0
    for name, install in (
        (targets.BASELINE, partial(baseline.install, release)),
        (etcd.NAME, etcd.install),
        (postgresql.NAME, postgresql.install),
        (glance.NAME, glance.install),
        (data.NGINX, data.install_nginx),
    ):
        try:
            install()
            print(f"{name} is installed")
        except Missing as reason:
            print(f"{name} is missing: {reason}")
            status = 1
    return status


def _measure(names: Sequence[str], plan: Plan) -> Figures:
    """Run the named parts. A part's error is recorded, and the other parts still run."""
    figures = Figures()
    for name in names:
        print(f"{name} ...", flush=True)
        began = time.monotonic()
        try:
            runner.run("bench", partial(PARTS[name], plan, figures), fast=True)
        except runner.EndedEarly as error:
            figures.problems.append(f"the part {name} ended early: {error}")
        print(f"{name} took {time.monotonic() - began:.0f} s", flush=True)
    return figures


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
