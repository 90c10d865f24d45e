"""`raftreg config check`: finds what would keep a peer from starting."""

from __future__ import annotations

import argparse

import lmdb

from raftreg import config, config_check, stored_peer
from raftreg.cli import keys
from raftreg.cli.connection import DONE, Commands, add_command, add_noun, add_peer_config, config_path
from raftreg.config import ConfigError, PeerConfig, split_address
from raftreg.credentials.renewed import WithRenewal
from raftreg.service import mistakes
from raftreg.service.settings import in_toml
from raftreg.storage.empty_disk import has_begun_to_wait
from raftreg.storage.errors import StoreError
from raftreg.storage.identity import has_store

_EXAMPLES = """\
  raftreg config check /var/lib/raftreg/a
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "config", summary, _EXAMPLES)
    checking = add_command(
        verbs,
        "check",
        "check a peer's settings, files, certificate and addresses, and list all errors",
        _check,
        description="Run it on the peer's machine, whether or not the peer is running. It changes nothing.",
        connected=False,
    )
    add_peer_config(checking)
    keys.add(verbs)


def _check(arguments: argparse.Namespace) -> int:
    file = config.find(config_path(arguments))
    with mistakes.printed("raftreg") as warnings, mistakes.guesses_explained():
        settings = config.load(file)
        role = "observer" if settings.observer else "peer"
        files = WithRenewal(settings.tls, settings.data_dir)
        certificate_problems = config_check.certificate_problems(files, settings.name, role)
    listeners = {"raft.listen": settings.raft_listen, "api.listen": settings.api_listen}
    listeners["monitoring.listen"] = settings.monitoring_listen
    others = [(f"raft.peers.{name}", address) for name, address in settings.raft_peers.items()]
    others += [(f"api.peers.{name}", url) for name, url in settings.api_peers.items()]
    problems = [
        *certificate_problems,
        *config_check.listen_problems(
            {key: split_address(address) for key, address in listeners.items() if address},
            running=stored_peer.in_use(settings.data_dir) or has_begun_to_wait(settings.data_dir),
        ),
        *config_check.host_problems(others),
        *config_check.directory_problems(
            {"data_dir": settings.data_dir, "backup.directory": settings.backup.directory}
        ),
        *config_check.owner_problems(settings, file),
        *_store_problems(settings),
    ]
    if problems:
        with in_toml(file):
            raise ConfigError(*problems)
    print(config_check.summary_line(file, warnings))
    return DONE


def _store_problems(settings: PeerConfig) -> list[str]:
    if settings.declared and not has_store(settings.data_dir):
        return []
    try:
        with stored_peer.opened(settings):
            return []
    except (StoreError, lmdb.Error) as error:
        return [f"data_dir: {error}"]
