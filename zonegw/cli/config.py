"""`zonegw config check`: finds what would keep a gateway from starting, or from serving its data."""

import argparse
import shutil
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

from raftreg import config_check
from raftreg.credentials.renewed import WithRenewal
from raftreg.service import mistakes
from raftreg.service.causes import cause_of
from raftreg.service.printing import printable
from raftreg.service.settings import in_toml
from raftreg.service.typed_values import size_in_words
from raftreg.storage.empty_disk import has_begun_to_wait
from zonegw.cli import keys
from zonegw.cli.connection import Commands, add_noun, add_verb, add_witness, config_file, configured_peer, show
from zonegw.config.gateway import Config, WitnessConfig, load
from zonegw.config.images_tls import server_context
from zonegw.config.quotas import MIB, NAMES, SIZE, STAGE, UNBOUNDED
from zonegw.config.stores import FilesystemConfig, S3Config, SwiftConfig
from zonegw.errors import ConfigError
from zonegw.group.directory import declared_authority, replica_directory
from zonegw.identity.static_tokens import read_tokens
from zonegw.operators.socket import address_of

_EXAMPLES = """\
  zonegw config check --config zonegw.toml
"""


def add(commands: Commands) -> None:
    verbs = add_noun(commands, "config", "check the configuration of a gateway, or describe its keys", _EXAMPLES)
    text = (
        "check the settings, files, certificate, addresses and data stores, and list all errors; the gateway may be "
        "running"
    )
    add_witness(add_verb(verbs, "check", text, _check))
    keys.add(verbs)


def _check(arguments: argparse.Namespace) -> int:
    from zonegw.cli import store_changes  # it imports the stores' clients, which would slow every command

    file = config_file(arguments)
    with mistakes.printed("zonegw") as warnings:
        chosen = configured_peer(arguments)
        require_valid(file, chosen)
        with in_toml(file):
            problems = store_changes.problems(chosen, file) if isinstance(chosen, Config) else []
            if problems:
                raise ConfigError(*problems)
    understood = list(_understood(chosen)) if isinstance(chosen, Config) else []
    document = {"config": str(file), "valid": True, "warnings": warnings, "understood": understood}
    return show(arguments, document, *map(printable, understood), config_check.verdict(file, warnings))


def _understood(chosen: Config) -> Iterator[str]:
    """Describe the configured ID mappings and quotas, so that the operator can check how they were read."""
    for local, shared in chosen.auth.projects.items():
        yield f"project {local} of this zone is {shared} in the catalogue"
    if chosen.key_manager is not None:
        for local, shared in chosen.key_manager.certificates.items():
            yield f"certificate {local} of this zone is {shared} in the catalogue"
    ids = {typed: meant for meant, typed in chosen.quotas.spellings.items()}
    tables = {f"project {ids.get(typed, typed)}": table for typed, table in chosen.quotas.projects.items()}
    for whose, table in {"each project": chosen.quotas, **tables}.items():
        quotas = {name: getattr(table, name) for name in NAMES}
        bounds = [_bound(name, bound) for name, bound in quotas.items() if bound is not None]
        if bounds:
            yield f"quotas of {whose}: {'; '.join(bounds)}"


def _bound(name: str, bound: int) -> str:
    if bound == UNBOUNDED:
        return f"{name} has no bound"
    return f"{name} is {size_in_words(bound * MIB) if name in (SIZE, STAGE) else bound}"


def require_valid(file: Path, chosen: Config | WitnessConfig | None = None) -> None:
    """Check a configuration against this machine's files, certificates and addresses, and raise ConfigError with the
    problems found.

    `chosen` is the configuration if it is already loaded. Otherwise a gateway's configuration is loaded from `file`.
    """
    chosen = chosen or load(file)
    directories: dict[str, Path | None] = {"data_dir": chosen.data_dir}
    listeners = {"monitoring.listen": chosen.monitoring_listen}
    problems = []
    if isinstance(chosen, Config):
        listeners |= {"images.listen": chosen.listen, "interzone.listen": chosen.interzone_listen}
        in_files = [store for store in chosen.stores if isinstance(store, FilesystemConfig)]
        directories |= {f"{store.key}.directory": store.directory for store in in_files}
        directories["import.work_directory"] = chosen.imports.work_directory
        problems += _gateway_problems(chosen)
    if chosen.group is not None:
        listeners |= {"group.raft_listen": chosen.group.raft_listen, "group.api_listen": chosen.group.api_listen}
        directories["group.directory"] = chosen.group.directory
        if chosen.group.authority is not None:
            try:
                declared_authority(chosen.group.authority, chosen.tls if isinstance(chosen, Config) else None)
            except ConfigError as error:
                problems += error.problems
    # A witness has no socket that shows whether it runs.
    running = isinstance(chosen, WitnessConfig) or _is_running(chosen.data_dir)
    problems += config_check.listen_problems(listeners, running=running)
    problems += config_check.directory_problems(directories) + config_check.owner_problems(chosen, file)
    if problems:
        with in_toml(file):
            raise ConfigError(*problems)


def _gateway_problems(chosen: Config) -> list[str]:
    problems = []
    keystone = chosen.auth.keystone
    if chosen.tls is not None:
        files = WithRenewal(chosen.tls, chosen.data_dir)
        problems += config_check.certificate_problems(files, chosen.gateway, "gateway", chosen.zone)
    if chosen.notifications is not None:
        from zonegw.notifications import broker

        try:
            broker.check(chosen.notifications)
        except ConfigError as error:
            problems += error.problems
    if chosen.imports.convert_to and shutil.which("qemu-img") is None:
        problems.append("import.convert_to needs the program qemu-img: install it (on Debian, qemu-utils)")
    if "tokens" in chosen.auth.methods and chosen.auth.tokens_file is not None:
        try:
            read_tokens(chosen.auth.tokens_file)
        except ConfigError as error:
            problems += error.problems
    if chosen.tls_cert is not None:
        try:
            server_context(chosen.tls_cert, chosen.tls_key)
        except ConfigError as error:
            problems += error.problems
    places = [*(("registry.endpoints", url) for url in chosen.endpoints), ("interzone.advertise", chosen.advertise)]
    authorities: dict[str, Path | None] = {}
    if keystone is not None:
        places.append(("auth.keystone.url", keystone.url))
        authorities["auth.keystone.ca_file"] = keystone.ca_file
    if chosen.key_manager is not None:
        from zonegw.key_manager.signatures import load_cursive

        places.append(("key_manager.url", chosen.key_manager.url))
        authorities["key_manager.ca_file"] = chosen.key_manager.ca_file
        try:
            load_cursive()
        except ConfigError as error:
            problems += error.problems
    for store in chosen.stores:
        if isinstance(store, SwiftConfig | S3Config):
            authorities[f"{store.key}.ca_file"] = store.ca_file
            places += [(f"{store.key}.{key}", getattr(store, key, None)) for key in ("auth_url", "url", "endpoint")]
    for key, file in authorities.items():
        try:
            if file is not None:
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(file)
        except ssl.SSLError:
            problems.append(f"{key}: {file} has no certificate in PEM format")
        except OSError as error:
            problems.append(f"{key}: {cause_of(error)}")
    return problems + config_check.host_problems(places)


def _is_running(data_dir: Path) -> bool:
    try:
        with socket.socket(socket.AF_UNIX) as probe, address_of(data_dir) as address:
            probe.connect(address)
    except OSError:
        return has_begun_to_wait(replica_directory(data_dir))
    return True
