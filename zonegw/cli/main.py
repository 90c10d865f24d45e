"""The entry point of `zonegw`, with the table of its commands.

The server and the registry's client take longer to import than most commands take to run. So this package imports them
in the functions that need them.
"""

import argparse
import sys
from collections.abc import Sequence

from raftreg.service.command_line.program import Command, Program

EXAMPLES = """\
  zonegw init --join TOKEN
  zonegw init --join TOKEN --config zonegw.toml --address 10.0.1.1
  zonegw config check --config zonegw.toml
  zonegw serve --config zonegw.toml
  zonegw status --endpoint 10.0.1.1:9294
  zonegw status --config zonegw.toml --check
  zonegw token create --config zonegw.toml --user alice --project demo --role member
  zonegw parked list --config zonegw.toml --json
  zonegw queue stats --config zonegw.toml
  zonegw id status --config zonegw.toml
  zonegw server backup --os-cloud fra
  zonegw glance import --os-cloud fra --dry-run
  zonegw peer list --config zonegw.toml
  zonegw join --config zonegw.toml TOKEN
  zonegw rejoin --config zonegw.toml
  zonegw recover --config zonegw.toml
"""
_PROGRAM = Program(
    name="zonegw",
    description="Serve the OpenStack Images API in one zone, even if the registry is unreachable.",
    examples=EXAMPLES,
    commands={
        "init": Command("set up a new gateway with the token from `raftreg gateway add`"),
        "serve": Command("run the gateway until SIGTERM"),
        "status": Command("show the state of a running gateway"),
        "config": Command("check the configuration of a gateway, or describe its keys"),
        "certificate": Command("generate a certificate for the Images API"),
        "token": Command("create, list and revoke static tokens"),
        "parked": Command("manage parked writes: the dead-letter queue of writes that the registry refused"),
        "quarantine": Command("inspect and retry records that the gateway could not process"),
        "queue": Command("inspect pending writes: acknowledged here, not yet in the registry"),
        "id": Command("inspect the ID blocks from which this gateway numbers its images"),
        "cache": Command("manage the cache of image data from other zones"),
        "data": Command("check, repair and remove the image data of this zone"),
        "server": Command("back up, restore or roll back servers and their volumes"),
        "glance": Command("take over the images of a Glance, or go back to it"),
        "group": Command("set up a group of gateways, for high availability in this zone", "group:add_group"),
        "peer": Command("manage the gateways and witnesses of this zone's group", "group:add_peer"),
        "leader": Command("change the group's leader, which handles this zone's writes", "group:add_leader"),
        "join": Command(
            "prepare this machine to join a group, with the token from `zonegw peer add`", "group:add_join"
        ),
        "rejoin": Command("prepare a peer that lost its data_dir to catch up from the other peers", "group:add_rejoin"),
        "recover": Command(
            "make this stopped gateway the group's only peer, after a majority was permanently lost",
            "group:add_recover",
        ),
    },
    repair=("parked", "data", "leader", "rejoin", "recover"),
    debugging=("quarantine", "queue", "id"),
    version_line="{}",
)


def parser() -> argparse.ArgumentParser:
    """Build the argument parser with all `zonegw` commands."""
    return _PROGRAM.parser()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command, and return its exit status: 0, 1 after a failure, 2 for a wrong command line or configuration,
    3 if the registry has not decided on a retry, or 5 if the result needs attention, as when `zonegw server` has
    skipped servers, a write is parked again, or `status --check` has found something.
    """
    chosen = _PROGRAM.parse(arguments)
    from zonegw.cli.running import run  # `--help` and `--version` have ended before

    return run(chosen)


if __name__ == "__main__":
    sys.exit(main())
