"""The entry point of `raftreg`, with the table of its commands."""

import argparse
import os
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext

from raftreg.service.command_line.program import Command, Program

_EXAMPLES = """\
  raftreg init /srv/registry                       a single peer on this machine
  raftreg serve /srv/registry
  raftreg init /srv/registry --peer a=10.0.0.1:9590,10.0.0.1:9591 --peer b=10.0.0.2:9590,10.0.0.2:9591 \\
      --peer c=10.0.0.3:9590,10.0.0.3:9591
                                                   then copy /srv/registry/a to 10.0.0.1, and so on
  raftreg observer add /srv/registry ams=192.0.2.7:9591
                                                   then copy /srv/registry/ams there, and start it with
  raftreg serve --observer /srv/registry/ams
  raftreg gateway add fra-1 --zone fra --config /srv/registry
                                                   prints the command for the gateway's machine
  raftreg status --config /srv/registry
  export RAFTREG_CONFIG=/srv/registry              instead of --config with every command
  raftreg server list                              which servers are recoverable after a zone loss
  raftreg id allocate
  raftreg image list --limit 20
  raftreg change tail --json
"""
EXIT_STATUSES = """\
exit status: 0 done, 1 refused or failed, 2 wrong usage, 3 outcome unknown
(repeat the command with the --key in the message)"""
_AUTHORITIES_VARIABLE = "SSL_CERT_FILE"  # OpenSSL reads it
_TAIL_STATUS = ",\n4 the cursor of `change tail` is too old (read all images again)"
_SERVERS_STATUS = ",\n5 a server is not safe"
_DISTRIBUTION_STATUS = ",\n5 a base image has not reached every zone"
_CHECK_STATUS = ",\n5 with `status --check`: something needs attention"


def _exit_statuses(examples: str) -> str:
    """Return the end of the help of the commands in `examples`: the exit statuses that they can have."""
    statuses = EXIT_STATUSES + (_TAIL_STATUS if "change tail" in examples else "")
    statuses += _SERVERS_STATUS if re.search("server (list|show)", examples) else ""
    statuses += _DISTRIBUTION_STATUS if "image distribution" in examples else ""
    statuses += _CHECK_STATUS if "status --check" in examples else ""
    return f"\n{statuses}\n"


_PROGRAM = Program(
    name="raftreg",
    description="A Raft-replicated registry of images and monotonic IDs for OpenStack clouds.",
    examples=_EXAMPLES,
    commands={
        "init": Command("create a new cluster: certificate authority, certificates, configurations and empty stores"),
        "serve": Command("run a peer until SIGTERM"),
        "bootstrap": Command("request once that peers without data begin a new registry"),
        "join": Command("create the directory of a new peer, with the token that `raftreg peer add` has printed"),
        "rejoin": Command("create an empty store for a peer whose disk was replaced"),
        "adopt": Command("accept a voter's directory that was moved to another disk or machine"),
        "status": Command("show role, term, log index, last backup and errors of every peer"),
        "peer": Command("show, add, replace and remove voters"),
        "backup": Command("create and verify backups of the registry"),
        "restore": Command("start a cluster from a backup, in a new epoch"),
        "recover": Command(
            "begin a new epoch from a surviving voter or a backup, after a majority was permanently lost"
        ),
        "migrate": Command("convert a stopped cluster whose feature level is too low for this release"),
        "leader": Command("transfer leadership"),
        "observer": Command("add observers: non-voting read replicas near a zone"),
        "verify": Command("compare the state digests of all peers, and check their data for corruption"),
        "digest": Command("show applied index and state digest of every peer"),
        "certificate": Command("issue, renew and revoke certificates"),
        "image": Command("show, create, change and delete images"),
        "id": Command("allocate unique, increasing IDs"),
        "block": Command("show and seal the ID blocks of gateways"),
        "project": Command("show what projects own, and set quotas"),
        "metadef": Command("load, show and delete metadata definitions"),
        "zone": Command("show, register, restrict and retire zones"),
        "session": Command("show the sessions in which gateways send their writes"),
        "change": Command("follow the changes in the registry"),
        "compact": Command("remove old changes from the changefeed now"),
        "rule": Command("manage replication rules, which copy images to other zones"),
        "server": Command("show which servers are recoverable after a zone loss, and their recovery points"),
        "level": Command("show, raise and hold the feature level of the cluster"),
        "gateway": Command("add the gateway of a zone"),
        "config": Command("check the configuration of a peer, or describe its keys"),
        "console": Command("serve a live web page of peers, zones, images and changes"),
    },
    repair=("rejoin", "adopt", "restore", "recover", "migrate", "leader", "verify", "compact"),
    debugging=("digest", "session", "change"),
    version_line="raftreg {}",
    footer=_exit_statuses,
)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return the exit status."""
    os.umask(0o077)  # configurations, keys, state and backups are for this user only
    with _without_system_authorities() if argv is None else nullcontext():
        arguments = _PROGRAM.parse(argv)
    from raftreg.cli.running import run  # `--help` and `--version` have ended before

    return run(arguments)


@contextmanager
def _without_system_authorities() -> Iterator[None]:
    """Keep aiohttp from reading the system's file of certificate authorities, if the block imports it.

    That would take a seventh of a command's CPU time, and this program trusts only its cluster's authority.
    """
    before = os.environ.get(_AUTHORITIES_VARIABLE)
    os.environ[_AUTHORITIES_VARIABLE] = os.devnull
    try:
        yield
    finally:
        if before is None:
            del os.environ[_AUTHORITIES_VARIABLE]
        else:
            os.environ[_AUTHORITIES_VARIABLE] = before


def parser(chosen: str | None = None) -> argparse.ArgumentParser:
    """Build the argument parser. If `chosen` names a command, only its module is imported, for a faster start."""
    return _PROGRAM.parser(only=[chosen] if chosen and chosen in _PROGRAM.commands else None)


if __name__ == "__main__":
    sys.exit(main())
