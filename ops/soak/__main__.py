"""`python -m ops.soak [NAME ...] [--count N]` (`make soak`): measure real processes.

N is the number of kills, rounds, transfers, reads, images, writes, zones, links, consumers or inputs; for decade, of
the rounds in a year. The figures are also appended to .run/soak/results.jsonl.
"""

from __future__ import annotations

import argparse
import functools
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from chaos.checkout import RUN_DIR
from ops.measure import retired, runner
from ops.soak.outcome import Outcome
from ops.soak.runs import (
    ansible,
    containers,
    decade,
    drains,
    feed,
    first_hour,
    fuzz,
    gateway_lists,
    group_outages,
    group_speed,
    hostile,
    kills,
    links,
    long_queue,
    many_zones,
    millions,
    near_observer,
    no_quorum,
    offline,
    rejoin,
    rollout,
    scale,
    streams,
    takeover,
    transfers,
    upgrade,
    upgrade_zones,
    uplink,
    uplink_traffic,
    voters,
)

RUNS: dict[str, Callable[..., Awaitable[Outcome]]] = {
    "kills": kills.run,
    "restart": kills.run_restarts,
    "transfer": transfers.run,
    "no-quorum": no_quorum.run,
    "observer": near_observer.run,
    "rejoin": rejoin.run,
    "feed": feed.run,
    "first-hour": first_hour.run,
    "ansible": ansible.run,
    "containers": containers.run,
    "scale": scale.run,
    "millions": millions.run,
    "gateway-lists": gateway_lists.run,
    "group-outages": group_outages.run,
    "group-speed": group_speed.run,
    "hostile": hostile.run,
    "zones": many_zones.run,
    "rollout": rollout.run,
    "offline": offline.run,
    "queue": long_queue.run,
    "streams": streams.run,
    "takeover": takeover.run,
    "takeover-memory": takeover.run_memory,
    "upgrade": upgrade.run,
    "upgrade-zones": upgrade_zones.run,
    "uplink": uplink.run,
    "uplink-traffic": uplink_traffic.run,
    "links": links.run,
    "drains": drains.run,
    "decade": decade.run,
    "voters": voters.run,
    "fuzz": fuzz.run,
}
# Limits for runs that hang. Some runs first create a million images.
RUN_MAX_S = 240.0
LONG_RUN_MAX_S = {
    "feed": 600.0, "fuzz": 7200.0, "gateway-lists": 1800.0, "zones": 600.0, "hostile": 600.0, "offline": 3600.0,
    "queue": 3600.0, "rejoin": 1800.0, "scale": 2400.0, "streams": 2400.0, "uplink": 900.0, "uplink-traffic": 600.0,
    "first-hour": 3600.0, "upgrade": 1200.0, "takeover": 900.0, "takeover-memory": 3600.0, "millions": 21_600.0,
    "upgrade-zones": 1200.0, "ansible": 10_800.0, "rollout": 1200.0, "containers": 3600.0, "links": 3600.0,
    "drains": 1800.0, "decade": 1200.0,
}  # fmt: skip


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=[], metavar="NAME", help=f"{', '.join(RUNS)}; default: all")
    parser.add_argument("--count", type=int, metavar="N", help="size of the run; the default fits the targets")
    parser.add_argument("--any-speed", action="store_true", help="ignore missed targets of time, for a busy machine")
    parser.add_argument("--previous", metavar="COMMIT|WHEEL", help="for upgrade: the release to begin with")
    parser.add_argument("--directory", type=Path, help="for millions: where it works, and resumes; needs 50 GB")
    parser.add_argument(
        "--part", action="append", choices=ansible.PARTS, help="for ansible: only this; may be repeated"
    )
    parser.add_argument("--link", action="append", metavar="NAME", help="for links: only this; may be repeated")
    parser.add_argument(
        "--sequence", action="append", choices=containers.SEQUENCES, help="for containers: only this; may be repeated"
    )
    options = parser.parse_args()
    if options.sequence:
        RUNS["containers"] = functools.partial(containers.run, only=options.sequence)
    if options.link:
        RUNS["links"] = functools.partial(links.run, only=options.link)
    if options.part:
        RUNS["ansible"] = functools.partial(ansible.run, parts=options.part)
    if options.directory:
        RUNS["millions"] = functools.partial(millions.run, directory=options.directory.resolve())
    if options.previous:
        RUNS.update(
            {name: functools.partial(RUNS[name], previous=options.previous) for name in ("upgrade", "upgrade-zones")}
        )
    try:
        names = retired.resolve("soak", options.names, RUNS)
    except ValueError as error:
        parser.error(str(error))
    outcomes = [_measure(name, options.count) for name in names]
    return 1 if any(outcome.problems or (outcome.slow and not options.any_speed) for outcome in outcomes) else 0


def _measure(name: str, count: int | None) -> Outcome:
    """Run one measurement, print its outcome, and append that to results.jsonl."""
    began = time.monotonic()
    run = RUNS[name] if count is None else functools.partial(RUNS[name], count)
    try:
        outcome = runner.run("soak", run, limit_s=LONG_RUN_MAX_S.get(name, RUN_MAX_S))
    except runner.EndedEarly as error:
        outcome = Outcome(name, problems=[str(error)])
    line = outcome.line(time.monotonic() - began)
    print(line, flush=True)
    results = RUN_DIR / "soak" / "results.jsonl"
    results.parent.mkdir(parents=True, exist_ok=True)
    with results.open("a", encoding="utf-8") as file:
        file.write(line + "\n")
    print(outcome.verdict(), flush=True)
    return outcome


if __name__ == "__main__":
    raise SystemExit(main())
