"""`zonegw config check`: finds what would keep a gateway from starting, or from serving its data."""

import argparse
import shutil
import socket
import ssl
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from raftreg import config_check
from raftreg.credentials.certificates import PemFiles
from raftreg.credentials.expiry import Expiry, warnings_of
from raftreg.credentials.holder import LoadedCertificates
from raftreg.credentials.renewed import WithRenewal
from raftreg.service import handwritten_files, mistakes
from raftreg.service.causes import cause_of
from raftreg.service.human_values import size_in_words
from raftreg.service.printing import printable
from raftreg.service.settings import in_toml, is_loopback
from raftreg.storage.empty_disk import has_begun_to_wait
from zonegw.cli import keys
from zonegw.cli.connection import (
    Commands,
    add_directory,
    add_noun,
    add_verb,
    add_witness,
    config_file,
    gateways_time,
    load_peer_config,
    show,
)
from zonegw.config.gateway import Config, WitnessConfig, load
from zonegw.config.group import GroupRules
from zonegw.config.images_certificate import generated_names, is_wildcard, normal_form
from zonegw.config.images_tls import CertificateFile, ReloadingContext
from zonegw.config.quotas import MIB, NAMES, SIZE, STAGE, UNBOUNDED
from zonegw.config.stores import DeduplicableConfig, FilesystemConfig, S3Config, SwiftConfig, default_store
from zonegw.errors import ConfigError
from zonegw.group.directory import PeerDirectory, declared_authority, replica_directory
from zonegw.identity.static_tokens import TokenFile, read_tokens
from zonegw.operators.socket import address_of

_EXAMPLES = """\
  zonegw config check --config zonegw.toml
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "config", summary, _EXAMPLES)
    text = (
        "check the settings, files, certificate, addresses and data stores, and list the errors; the gateway may be "
        "running"
    )
    checking = add_verb(verbs, "check", text, _check)
    add_directory(checking)
    add_witness(checking)
    keys.add(verbs)


def _check(arguments: argparse.Namespace) -> int:
    from zonegw.cli import store_changes  # it imports the stores' clients, which would slow every command

    file = config_file(arguments)
    with mistakes.printed("zonegw") as warnings, mistakes.guesses_explained():
        config = load_peer_config(arguments)
        with gateways_time(config.data_dir):
            require_valid(file, config)
        with in_toml(file):
            problems = store_changes.problems(config, file) if isinstance(config, Config) else []
            if problems:
                raise ConfigError(*problems)
            if isinstance(config, Config):
                _warn_if_backups_miss_deduplication(config)
    understood = list(_describe_settings(config)) if isinstance(config, Config) else []
    document = {"config": str(file), "valid": True, "warnings": warnings, "understood": understood}
    return show(arguments, document, *map(printable, understood), config_check.summary_line(file, warnings))


def _warn_if_backups_miss_deduplication(config: Config) -> None:
    """Warn if the zone has a deduplicating store, but backups go to another store only because that is the default."""
    default = default_store(config.stores)
    own = [store for store in config.stores if store.zone is None]
    if default is None or any(store.backups for store in own):
        return
    deduplicating = [store for store in own if isinstance(store, DeduplicableConfig) and store.deduplicate]
    if deduplicating and default not in deduplicating:
        mistakes.warn(
            f"{deduplicating[0].key} deduplicates, but backups go to the default store {default.name}, which keeps "
            "each backup whole: set backups = true in the entry of the store that should take them"
        )


def _describe_settings(config: Config) -> Iterator[str]:
    """Describe the configured ID mappings and quotas, so that the operator can check how they were read."""
    for local, shared in config.auth.projects.items():
        yield f"project {local} of this zone is {shared} in the catalogue"
    if config.key_manager is not None:
        for local, shared in config.key_manager.certificates.items():
            yield f"certificate {local} of this zone is {shared} in the catalogue"
    ids = {typed: meant for meant, typed in config.quotas.spellings.items()}
    tables = {f"project {ids.get(typed, typed)}": table for typed, table in config.quotas.projects.items()}
    for whose, table in {"each project": config.quotas, **tables}.items():
        quotas = {name: getattr(table, name) for name in NAMES}
        bounds = [_describe_quota(name, bound) for name, bound in quotas.items() if bound is not None]
        if bounds:
            yield f"quotas of {whose}: {'; '.join(bounds)}"


def _describe_quota(name: str, bound: int) -> str:
    if bound == UNBOUNDED:
        return f"{name} has no limit"
    return f"{name} is {size_in_words(bound * MIB) if name in (SIZE, STAGE) else bound}"


def require_valid(file: Path, config: Config | WitnessConfig | None = None) -> None:
    """Check a configuration against this machine's files, certificates and addresses, and raise ConfigError with the
    problems found.

    `config` is the configuration if it is already loaded. Otherwise a gateway's configuration is loaded from `file`.
    """
    config = config or load(file)
    directories: dict[str, Path | None] = {"data_dir": config.data_dir}
    listeners = {"monitoring.listen": config.monitoring_listen}
    problems = []
    if isinstance(config, Config):
        listeners |= {"images.listen": config.listen, "interzone.listen": config.interzone_listen}
        in_files = [store for store in config.stores if isinstance(store, FilesystemConfig)]
        directories |= {f"{store.key}.directory": store.directory for store in in_files}
        directories["import.work_directory"] = config.imports.work_directory
        problems += _gateway_problems(config)
    if config.group is not None:
        listeners |= {"group.raft_listen": config.group.raft_listen, "group.api_listen": config.group.api_listen}
        directories["group.directory"] = config.group.directory
        problems += _group_authority_problems(config.group, config.tls if isinstance(config, Config) else None)
    # A witness has no socket that shows whether it runs.
    running = isinstance(config, WitnessConfig) or _is_running(config.data_dir)
    problems += config_check.listen_problems(listeners, running=running)
    problems += config_check.directory_problems(directories) + config_check.owner_problems(config, file)
    if problems:
        with in_toml(file):
            raise ConfigError(*problems)


def _gateway_problems(config: Config) -> list[str]:
    problems = []
    keystone = config.auth.keystone
    if config.tls is not None:
        files = WithRenewal(config.tls, config.data_dir)
        problems += config_check.certificate_problems(files, config.gateway, "gateway", config.zone)
    if config.notifications is not None:
        from zonegw.notifications import broker

        try:
            broker.check(config.notifications)
        except ConfigError as error:
            problems += error.problems
    if config.imports.convert_to and shutil.which("qemu-img") is None:
        problems.append("import.convert_to needs the program qemu-img: install it (on Debian, qemu-utils)")
    if "tokens" in config.auth.methods and config.auth.tokens_file is not None:
        try:
            read_tokens(config.auth.tokens_file)
            _warn_of(TokenFile(config.auth.tokens_file).next_expiry())
        except ConfigError as error:
            problems += error.problems
    if config.tls_cert is not None:
        try:
            problems += _served_certificate_problems(ReloadingContext(config.tls_cert, config.tls_key).certificates)
        except ConfigError as error:
            problems += error.problems
    _warn_of_exposure(config)
    if config.proxy_cert is not None:
        proxy = CertificateFile("images.proxy_cert", config.proxy_cert)
        _warn_of(proxy.expiries)
        if proxy.error:
            problems.append(proxy.error)
    urls = [*(("registry.endpoints", url) for url in config.endpoints), ("interzone.advertise", config.advertise)]
    authorities: dict[str, Path | None] = {}
    if keystone is not None:
        urls.append(("auth.keystone.url", keystone.url))
        authorities["auth.keystone.ca_file"] = keystone.ca_file
    if config.key_manager is not None:
        from zonegw.key_manager.signatures import load_cursive

        urls.append(("key_manager.url", config.key_manager.url))
        authorities["key_manager.ca_file"] = config.key_manager.ca_file
        try:
            load_cursive()
        except ConfigError as error:
            problems += error.problems
    for store in config.stores:
        if isinstance(store, SwiftConfig | S3Config):
            authorities[f"{store.key}.ca_file"] = store.ca_file
            urls += [(f"{store.key}.{key}", getattr(store, key, None)) for key in ("auth_url", "url", "endpoint")]
    for key, file in authorities.items():
        try:
            if file is not None:
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(file)
        except ssl.SSLError:
            problems.append(f"{key}: {file} has no certificate in PEM format")
        except OSError as error:
            problems.append(f"{key}: {cause_of(error)}")
    return problems + _secret_problems(config) + config_check.host_problems(urls)


def _secret_problems(config: Config) -> list[str]:
    """Return a problem for each file with a password or secret key that can't be decoded."""
    files: dict[str, Path | None] = {}
    if keystone := config.auth.keystone:
        files["auth.keystone.password_file"] = keystone.password_file
        files["auth.keystone.application_credential_secret_file"] = keystone.application_credential_secret_file
    for store in config.stores:
        if isinstance(store, SwiftConfig):
            files[f"{store.key}.password_file"] = store.password_file
        elif isinstance(store, S3Config):
            files[f"{store.key}.secret_key_file"] = store.secret_key_file
    problems = []
    for key, file in files.items():
        try:
            if file is not None:
                with suppress(OSError):  # the check of the file's owner reports missing permissions
                    handwritten_files.read_text(file)
        except ConfigError as error:
            problems.append(f"{key}: {error}")
    return problems


def _served_certificate_problems(file: CertificateFile) -> list[str]:
    """Return a problem if the certificate in `images.tls_cert` has expired, and warn of the file's other expiries."""
    expired = [expiry for expiry in file.expiries if expiry.kind == "images" and expiry.has_passed]
    _warn_of([expiry for expiry in file.expiries if expiry not in expired])
    if file.error:  # OpenSSL has accepted the file, so the gateway can serve it
        mistakes.warn(file.error)
    if not expired and (invalidity := file.describe_invalidity()):  # this machine's clock may be the wrong one
        mistakes.warn(invalidity)
    return warnings_of(expired)


def _warn_of_exposure(config: Config) -> None:
    """Warn if clients that connect without a proxy get no TLS, or a generated certificate for another address."""
    host = config.listen[0]
    if config.trusted_proxies or is_loopback(host):
        return
    if config.tls_cert is None:
        mistakes.warn(
            "images.listen: tokens and images cross the network unencrypted. Set images.tls_cert, for example to a "
            "file from `zonegw certificate create`, or name the proxy that terminates TLS in images.trusted_proxies"
        )
    elif names := generated_names(config.tls_cert):
        host = urlsplit(config.public_url or "").hostname or host
        if not is_wildcard(host) and normal_form(host) not in names:
            mistakes.warn(
                f"images.tls_cert is for {', '.join(names)}, so clients refuse it at {host}: generate a new one with "
                "`zonegw certificate create`"
            )


def _warn_of(expiries: list[Expiry]) -> None:
    for warning in warnings_of(expiries):
        mistakes.warn(warning)


def _group_authority_problems(group: GroupRules, tls: PemFiles | None) -> list[str]:
    """Return the problems of the group's own authority, and warn if it expires soon."""
    problems = []
    if group.authority is not None:
        try:
            declared = declared_authority(group.authority, tls)
            problems += config_check.date_problems("group.authority", declared.certificate, group.authority / "ca.pem")
        except ConfigError as error:
            problems += error.problems
    files = PeerDirectory(group.directory).tls
    with suppress(ConfigError):  # the directory is filled when the peer joins its group
        problems += config_check.date_problems("group.directory", LoadedCertificates.read(files).authority, files.ca)
    return problems


def _is_running(data_dir: Path) -> bool:
    try:
        with socket.socket(socket.AF_UNIX) as probe, address_of(data_dir) as address:
            probe.connect(address)
    except OSError:
        return has_begun_to_wait(replica_directory(data_dir))
    return True
