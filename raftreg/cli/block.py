"""`raftreg block`: lists and seals the ID blocks of gateways.

There is no command to grant a block, since a gateway uses only blocks that it has requested itself.
"""

from __future__ import annotations

import argparse

from raftreg.cli.connection import (
    Commands,
    add_command,
    add_key,
    add_noun,
    call_registry,
    count,
    more_line,
    print_result,
    rows_table,
)
from raftreg.client.client import BlockPage, Client
from raftreg.state.schema import Block

_EXAMPLES = """\
  raftreg block list --gateway fra-1
  raftreg block seal --gateway fra-1               after its machine was stolen or cloned
"""
_COLUMNS = ("first", "last", "gateway", "zone", "session", "sealed")


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "block", summary, _EXAMPLES)
    listing = add_command(verbs, "list", "list ID blocks in ascending order, including sealed blocks", _list)
    listing.add_argument("--gateway", metavar="NAME", help="only the blocks of this gateway")
    listing.add_argument("--after", type=int, metavar="NUMBER", help="only blocks that start after this number")
    listing.add_argument("--limit", type=count, default=50, metavar="N", help="show at most N blocks; default 50")
    seal = add_command(
        verbs,
        "seal",
        "refuse new images with numbers from a gateway's blocks",
        _seal,
        description="Use this for a gateway that was lost, stolen or cloned. Unused numbers of its blocks are lost. "
        "If the gateway is still running, it gets a new block, and images that it has created with sealed numbers but "
        "not sent yet are parked in its dead-letter queue.",
    )
    seal.add_argument("--gateway", required=True, metavar="NAME", help="the gateway whose blocks to seal")
    seal.add_argument(
        "--session", metavar="UUID", help="the session whose blocks to seal; default: the gateway's current session"
    )
    add_key(seal)


def _list(arguments: argparse.Namespace) -> int:
    page = call_registry(arguments, lambda client: _page(client, arguments))
    return print_result(arguments, page, rows_table(_COLUMNS, page["blocks"]), more_line("--after", page["next"]))


async def _page(client: Client, arguments: argparse.Namespace) -> BlockPage:
    """Fetch up to --limit ID blocks. That may take several requests, since pages filtered by gateway can be short."""
    blocks: list[Block] = []
    after = arguments.after
    while True:
        page = await client.list_blocks(gateway=arguments.gateway, after=after, limit=arguments.limit - len(blocks))
        blocks += page["blocks"]
        after = page["next"]
        if after is None or len(blocks) >= arguments.limit:
            return {"blocks": blocks, "next": after}


def _seal(arguments: argparse.Namespace) -> int:
    done = call_registry(
        arguments, lambda client: client.seal_blocks(arguments.gateway, arguments.session, key=arguments.key)
    )
    return print_result(arguments, done, f"{done['sealed']} blocks of gateway {arguments.gateway} were sealed")
