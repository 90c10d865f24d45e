"""Finds the endpoints and the certificate for a client, in programs and in the commands of `raftreg`."""

from __future__ import annotations

import functools
import logging
import os
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from raftreg import config, stored_peer
from raftreg.client.endpoints import full_urls
from raftreg.client.known_revocations import KnownRevocations
from raftreg.config import ConfigError, TlsFiles
from raftreg.credentials.certificates import PemFiles
from raftreg.credentials.expiry import Expiry, warnings_of
from raftreg.credentials.holder import LoadedCertificates
from raftreg.credentials.renewed import WithRenewal

logger = logging.getLogger(__name__)

CONFIG_VARIABLE = "RAFTREG_CONFIG"
CLIENTS = "clients"
OPERATOR = "operator"
LEARNT = "registry-endpoints.json"
"""The name of the file, beside a configuration, that stores the voters' addresses as reported by the registry."""
_WITHOUT_CONFIG = "give both a peer's URL and a certificate directory (--endpoint, --tls; in Python endpoints=, tls=)"

Urls = Sequence[str] | Mapping[str, str]


def client_options(path: Path | str | None, endpoints: Urls, tls: Path | str | None) -> dict[str, Any]:
    """Translate the arguments of `Client.from_config` into keyword arguments for `Client`. Raises ConfigError."""
    endpoints = full_urls(endpoints)
    files: PemFiles | None = None if tls is None else tls_directory(_certificates_in(Path(tls).expanduser()))
    path = Path(path).expanduser() if path else None
    learnt = None
    also = []
    if not endpoints or (_needs_tls(endpoints) and files is None):
        path = path or _default_path().expanduser()
        settings = config.load(_any_peer(path))
        if not endpoints:
            endpoints = settings.api_peers
            also = list(stored_peer.learnt_urls(settings).values())
            learnt = _directory_of(path) / LEARNT
        files = files or operator_files(path) or WithRenewal(settings.tls, settings.data_dir)
    options: dict[str, Any] = {"endpoints": endpoints, "learnt": learnt, "also": also}
    if files is not None and _needs_tls(endpoints):
        options |= tls_options(files, [_directory_of(path)] if path else [])
        _warn_of_expiry(files)
    return options


def tls_options(files: PemFiles, directories: Sequence[Path] = ()) -> dict[str, Any]:
    """Return the keyword arguments for a `Client` that uses these files, and refuses revoked peers.

    The revocations are saved beside ca.pem, and in the `directories`. Raises ConfigError.
    """
    revocations = KnownRevocations(files, directories)
    return {"ssl": revocations.context, "revocations": revocations}


def _directory_of(path: Path) -> Path:
    return path if path.is_dir() else path.parent


def _warn_of_expiry(files: PemFiles) -> None:
    """Log a warning if the client's certificate or its authority expires soon. Commands print it to standard error."""
    loaded = LoadedCertificates.read(files)
    renewal = f"run `raftreg certificate renew --tls {shlex.quote(str(files.cert.parent))}`"
    own = Expiry.of("own", loaded.certificate, f"the certificate {files.cert}", renewal)
    if own.has_passed:
        own = replace(
            own, remedy="if this machine's clock is right, get another with `raftreg certificate add --replace`"
        )
    extension = "replace it by the ca.pem from `raftreg certificate extend`"
    authority = Expiry.of("authority", loaded.authority, f"the authority {files.ca}", extension)
    for warning in warnings_of([own, authority]):
        _log_once(warning)


@functools.lru_cache(maxsize=16)  # a command or program may create many clients
def _log_once(warning: str) -> None:
    logger.warning("warning: %s", warning)


def tls_directory(directory: Path) -> TlsFiles:
    """Return the paths of ca.pem, cert.pem and key.pem in a certificate directory."""
    return TlsFiles(directory / "ca.pem", directory / "cert.pem", directory / "key.pem")


def operator_files(directory: Path) -> TlsFiles | None:
    """Return the operator's certificate below a directory that `raftreg init` made, if it is there."""
    files = tls_directory(directory / CLIENTS / OPERATOR / "tls")
    return files if files.key.is_file() else None


def _certificates_in(directory: Path) -> Path:
    """Return the directory that holds the PEM files: `directory` itself, or else its subdirectory `tls`."""
    return directory / "tls" if not (directory / "cert.pem").exists() and (directory / "tls").is_dir() else directory


def _default_path() -> Path:
    if CONFIG_VARIABLE not in os.environ:
        raise ConfigError(f"there is no configuration: set --config or ${CONFIG_VARIABLE}, or {_WITHOUT_CONFIG}")
    return Path(os.environ[CONFIG_VARIABLE])


def _needs_tls(endpoints: Urls) -> bool:
    urls = endpoints.values() if isinstance(endpoints, Mapping) else endpoints
    return any(url.startswith("https://") for url in urls)


def _any_peer(path: Path) -> Path:
    """Return the path of a peer's configuration at or below `path`. Raises ConfigError if there is none.

    In a cluster's directory the first configuration is used, since all list the same peers.
    """
    if path.is_file() or (path / config.FILE_NAME).is_file():
        return path
    if below := config.files_below(path):
        return below[0]
    raise ConfigError(
        f"there is no {config.FILE_NAME} in {path}: name the directory that `raftreg init` made, or {_WITHOUT_CONFIG}"
    )
