"""`make cloud`. The exit status is 0 if the story passed, 1 if it failed, and 3 if this machine lacks something."""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from chaos.checkout import RUN_DIR
from chaos.cluster import environment
from chaos.cluster.links import LinkError
from chaos.cluster.processes import ProcessError
from chaos.cluster.state_file import ClusterError, cluster_lock, stop_remaining
from ops.cloud import machine, opening, prompt
from ops.cloud.cloud import HOME, OTHER, Plan
from ops.cloud.identity import KeystoneLayout
from ops.cloud.story import Story
from ops.cloud.user import CloudError

BASE = RUN_DIR / "cloud"
ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(
        prog="make cloud ARGS=",
        description="Starts two zones with Keystone, Nova, Neutron, Cinder and qemu. A server is backed up through "
        "outages, its zone is lost, and its guest runs in the other zone with its data.",
    )
    made.add_argument("--stay", action="store_true", help="after the first backup, leave the cloud running to try it")
    made.add_argument(
        "--keystones",
        type=KeystoneLayout,
        choices=list(KeystoneLayout),
        default=KeystoneLayout.COMMON,
        help="common (default): one in each zone, with the same project IDs; separate: with IDs that the gateways map; "
        f"central: only one, in {OTHER}, which shows what {HOME} then loses in a cut",
    )
    made.add_argument("--directory", type=Path, help="a new directory for data and logs (default: .run/cloud, emptied)")
    return made


def play(base: Path, plan: Plan, stay: bool) -> None:
    """Start a cloud, and run the story. With `stay`, hand the cloud to the user after the first backup."""
    began = time.monotonic()

    def say(line: str) -> None:
        print(f"{time.monotonic() - began:4.0f} s  {line}", flush=True)

    say(f"The zones {HOME} and {OTHER} start, each with Nova, Neutron and Cinder. Keystones: {plan.keystones}.")
    with opening.running(base, plan, say) as cloud:
        story = Story(cloud, say)
        if stay:
            story.boot_and_back_up()
            prompt.serve(cloud)
        else:
            story.tell()
            say("The servers have outlived their zone. To try such a cloud yourself: make cloud ARGS=--stay")


def _exit_on_signal(number: int, _frame: object) -> None:
    """Exit on a signal, and ignore further signals, which would interrupt the clean-up."""
    for ignored in ENDING_SIGNALS:
        signal.signal(ignored, lambda *_: None)
    with contextlib.suppress(OSError):  # after SIGHUP there is no terminal
        os.write(sys.stderr.fileno(), b"The cloud stops; that takes some seconds.\n")
    raise SystemExit(128 + number)


def main(arguments: Sequence[str]) -> int:
    options = parser().parse_args(arguments)
    base = (options.directory or BASE).resolve()
    environment.clean_own()
    if options.directory and base.exists():
        parser().error(f"{base} exists: name a new directory")
    if reason := machine.why_not():
        print(reason, file=sys.stderr)
        return 3
    for number in ENDING_SIGNALS:
        signal.signal(number, _exit_on_signal)
    try:
        with cluster_lock(base.with_name(f"{base.name}.lock")):
            stop_remaining(base / "cluster.json", grace_s=0)
            shutil.rmtree(base, ignore_errors=True)
            play(base, Plan(options.keystones, volumes=True), options.stay)
    except (CloudError, ClusterError, LinkError, ProcessError, OSError) as error:
        print(f"The story ends here: {error}\nLogs of the processes: {base / 'logs'}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
