"""The development cluster of this checkout: three registry peers and a gateway in each of two zones.

python -m ops.dev.cluster up [--proxied]     start it in .run/dev and leave it running
python -m ops.dev.cluster down               stop it; its data remain for the next `up`
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Sequence

from chaos.checkout import RUN_DIR
from chaos.cluster import environment
from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import ProcessError
from chaos.cluster.state_file import (
    STATE_FILE,
    ClusterError,
    cluster_lock,
    read_state,
    running_processes,
    show,
    stop_remaining,
)


def up(proxied: bool) -> int:
    """Start the cluster, or show the running one."""
    state = read_state()
    running = running_processes(state) if state else []
    if state and running and len(running) == len(state["processes"]) and state["zones"]:
        print(f"The development cluster is running already:\n{show(state)}")
        return 0
    if running:
        print(f"Stopping the rest of an earlier cluster: {', '.join(entry['name'] for entry in running)}")
        stop_remaining(STATE_FILE)
    cluster = Cluster(RUN_DIR / "dev", proxied=proxied, state_file=STATE_FILE)
    cluster.start()
    cluster.start_console()
    cluster.save()
    cluster.release_ports()
    print(f"The development cluster is up; `make down` stops it.\n{show(read_state() or {})}")
    return 0


def down() -> int:
    """Stop the cluster, and any processes that a killed `make run` or `make cloud` has left."""
    stopped = stop_remaining(STATE_FILE) if STATE_FILE.exists() else []
    for name in ("story", "cloud"):
        with contextlib.suppress(ClusterError), cluster_lock(RUN_DIR / f"{name}.lock"):
            # Their data are not used again.
            stopped += stop_remaining(RUN_DIR / name / "cluster.json", grace_s=0)
    print(f"Stopped: {', '.join(stopped)}" if stopped else "No development cluster is running.")
    return 0


def main(arguments: Sequence[str]) -> int:
    """Run the command line, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m ops.dev.cluster", description="The development cluster.")
    commands = parser.add_subparsers(dest="command", required=True)
    starting = commands.add_parser("up", help="start the cluster, or show its URLs")
    starting.add_argument("--proxied", action="store_true", help="run every link through a proxy that can cut it")
    commands.add_parser("down", help="stop the cluster")
    options = parser.parse_args(arguments)
    environment.clean_own()
    try:
        with cluster_lock(RUN_DIR / "cluster.lock"):
            return up(options.proxied) if options.command == "up" else down()
    except (ClusterError, ProcessError) as error:
        print(error, file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
