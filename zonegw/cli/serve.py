"""`zonegw serve`: runs a gateway or a witness."""

import argparse
import asyncio

import lmdb

from raftreg.service import logs, mistakes
from raftreg.service.command_line.parsers import DONE, Commands, add_command
from raftreg.service.full_disk import full_disk_problem
from zonegw.cli.connection import add_config, add_directory, add_witness, load_peer_config


def add(commands: Commands, summary: str) -> None:
    parser = add_command(commands, "serve", summary, _serve)
    add_directory(parser)
    add_config(parser)
    add_witness(parser)
    logs.add_options(parser)


def _serve(arguments: argparse.Namespace) -> int:
    from raftreg.listeners.event_loop import Loop
    from zonegw.main import process_name, serve

    with mistakes.collected() as warnings:
        chosen = load_peer_config(arguments)
    logs.set_up(logs.with_options(chosen.log, arguments), process_name(chosen))
    mistakes.log(*warnings)
    with asyncio.Runner(loop_factory=Loop) as runner:
        try:
            runner.run(serve(chosen, lambda: load_peer_config(arguments)))
        except lmdb.Error as error:
            if problem := full_disk_problem(chosen.data_dir):  # the advice for a corrupt database would lose writes
                raise RuntimeError(problem) from error
            raise
    return DONE
