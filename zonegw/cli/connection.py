"""Code that the `zonegw` commands share: common options, the connection to the running gateway, and printing."""

from __future__ import annotations

import argparse
import functools
import http.client
import json
import os
import socket
import ssl
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from raftreg.service.causes import cause_of
from raftreg.service.command_line import results
from raftreg.service.command_line.parsers import Commands as Commands
from raftreg.service.command_line.parsers import Run as Run
from raftreg.service.command_line.parsers import add_command
from raftreg.service.command_line.parsers import add_noun as add_noun
from raftreg.service.settings import read_toml
from raftreg.service.wait_reason import wait_reason
from zonegw.config import addresses
from zonegw.errors import ConfigError
from zonegw.operators.socket import SOCKET, address_of

if TYPE_CHECKING:
    from zonegw.config.gateway import Config, WitnessConfig

CONFIG_VARIABLE = "ZONEGW_CONFIG"
FILE_NAME = "zonegw.toml"
PACKAGED_CONFIG = Path("/etc/zonegw") / FILE_NAME
# Long enough for a response for which the gateway scans its whole database.
RESPONSE_MAX_S = 600
PIECE_BYTES = 1024 * 1024


# Parsers.


def add_verb(
    verbs: Commands, name: str, text: str, run: Run, *, description: str | None = None
) -> argparse.ArgumentParser:
    """Add the subcommand `name`, which calls `run` and has the options `--config` and `--json`. Return its parser."""
    verb = add_command(verbs, name, text, run, description=description)
    add_config(verb)
    verb.add_argument("--json", action="store_true", help="print one JSON document")
    return verb


def add_config(command: argparse.ArgumentParser) -> None:
    """Add the option `--config`, which names the gateway's configuration file."""
    default = os.environ.get(CONFIG_VARIABLE)
    text = f"the gateway's configuration; default: ${CONFIG_VARIABLE}, or {PACKAGED_CONFIG}"
    command.add_argument("--config", type=Path, default=default, metavar="FILE", help=text)


def add_directory(command: argparse.ArgumentParser) -> None:
    """Let a command that has `--config` also take the configuration's directory as its argument."""
    command.add_argument("config_directory", metavar="DIR", type=Path, nargs="?", help="the directory with zonegw.toml")


def add_login(add: Callable[..., object]) -> None:
    """Add the `--os-*` options that choose the cloud, as the `openstack` command has them. `add` is a parser's
    `add_argument` method.
    """
    add("--os-cloud", metavar="NAME", help="a cloud in clouds.yaml; default: $OS_CLOUD, or the other OS_* variables")
    text = "the OpenStack region; default: $OS_REGION_NAME, or the region in clouds.yaml"
    add("--os-region-name", metavar="NAME", default=os.environ.get("OS_REGION_NAME"), help=text)
    text = "the CA of OpenStack's services; default: $OS_CACERT, or the CA in clouds.yaml"
    add("--os-cacert", metavar="FILE", default=os.environ.get("OS_CACERT"), help=text)


def add_witness(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--witness", action="store_true", help="this peer is a witness: it votes in a group, but serves no images"
    )


# The gateway.


def load_config(arguments: argparse.Namespace) -> Config:
    """Load the gateway's configuration from the file that `config_file` selects. Raises ConfigError."""
    from zonegw.config import gateway as config  # it imports oslo.policy, which most commands don't need

    file = config_file(arguments)
    settings = read_toml(file)
    if "group" in settings and "zone" not in settings:
        raise ConfigError(
            f"{file} has [group] and no zone, like that of a witness. For a witness, `config check`, `serve`, `join` "
            "and `rejoin` take --witness; run all other commands at a gateway, where `zonegw peer list` shows the "
            "witness"
        )
    return config.load(file)


def load_peer_config(arguments: argparse.Namespace) -> Config | WitnessConfig:
    """Load a witness's configuration if `--witness` is given, and otherwise a gateway's. Raises ConfigError."""
    from zonegw.config import gateway as config

    return config.load_witness(config_file(arguments)) if arguments.witness else load_config(arguments)


def load_addresses(arguments: argparse.Namespace) -> addresses.Addresses:
    """Read from the configuration where the gateway listens, whatever mistakes other settings have. Raises
    ConfigError.
    """
    try:
        return addresses.load(config_file(arguments))
    except ConfigError:
        load_config(arguments)  # its errors also name misspelt keys, and recognize a witness
        raise


def config_file(arguments: argparse.Namespace) -> Path:
    """Return the path of the configuration file: DIR or `--config`, which may both name the file or its directory, or
    else /etc/zonegw/zonegw.toml.

    Raises ConfigError if the default is needed and doesn't exist.
    """
    named = named_config(arguments)
    if named is None and not os.path.exists(PACKAGED_CONFIG):
        raise ConfigError(
            f"there is no {PACKAGED_CONFIG}, or this user can't read it: name the configuration with --config FILE or "
            f"${CONFIG_VARIABLE}. `zonegw init` writes one"
        )
    path = named or PACKAGED_CONFIG
    return path / FILE_NAME if os.path.isdir(path) else path


def named_config(arguments: argparse.Namespace) -> Path | None:
    """Return the path in DIR, `--config` or $ZONEGW_CONFIG, if any. Raises ConfigError if the first two differ."""
    directory: Path | None = getattr(arguments, "config_directory", None)
    variable = os.environ.get(CONFIG_VARIABLE)
    config: Path | None = getattr(arguments, "config", Path(variable) if variable else None)
    if directory and config and config != Path(variable or directory):
        raise ConfigError("use either DIR or --config, not both")
    return directory or config


def local_images_ca(arguments: argparse.Namespace) -> str | None:
    """Return the CA (PEM) of the generated certificate of this machine's gateway, or None if there is none to read.

    A systemd unit whose user can't read the configuration passes the file as a credential.
    """
    files = [Path(directory) / addresses.CA_FILE] if (directory := os.environ.get("CREDENTIALS_DIRECTORY")) else []
    with suppress(ConfigError, OSError):
        if certificate := addresses.load(config_file(arguments)).tls_cert:
            files.append(certificate.with_name(addresses.CA_FILE))
    for file in files:
        with suppress(OSError, ValueError):
            text = file.read_text("ascii")
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text)
            return text
    return None


def gateways_time(data_dir: Path) -> AbstractContextManager[None]:
    """Return a context manager in whose block `known_time` is that of the gateway with this data directory."""
    from zonegw.gateway.floor_file import FloorFile  # few commands need it, and it is slow to import

    return FloorFile(data_dir).in_use()


class Refused(RuntimeError):
    """The gateway has refused a command's request. `kind` is the name of the gateway's exception, if it is known."""

    def __init__(self, message: str, kind: str | None) -> None:
        super().__init__(message)
        self.kind = kind


def call_gateway(arguments: argparse.Namespace, method: str, path: str, **body: Any) -> Any:
    """Send a request to the running gateway's operator socket, and return the decoded JSON response.

    Raises RuntimeError if the gateway refuses the request or is not running.
    """
    with _checked_response(arguments, method, path, body) as response:
        return json.loads(response.read() or b"null")


def download(arguments: argparse.Namespace, path: str) -> Iterator[bytes]:
    """GET `path` from the gateway's operator socket, and yield the body in pieces.

    An interrupted response may end without an error, so the caller must check its size.
    """
    with _checked_response(arguments, "GET", path, {}) as response:
        while piece := response.read(PIECE_BYTES):
            yield piece


@contextmanager
def _checked_response(
    arguments: argparse.Namespace, method: str, path: str, body: dict[str, Any]
) -> Iterator[http.client.HTTPResponse]:
    with exchange(
        load_addresses(arguments).data_dir, method, path, json.dumps(body).encode() if body else None
    ) as response:
        if response.status >= 400:
            refusal = json.loads(response.read())
            raise Refused(refusal["error"], refusal.get("kind"))
        yield response


@contextmanager
def exchange(
    directory: Path, method: str, path: str, body: bytes | Iterable[bytes] | None
) -> Iterator[http.client.HTTPResponse]:
    """Send a request to the operator socket in the data directory `directory`, and yield the response, whatever its
    status.

    `body` is encoded JSON, or image data in pieces. Raises RuntimeError if the gateway does not respond.
    """
    connection = _Connection(directory)
    try:
        headers = {"Content-Type": "application/json"} if isinstance(body, bytes) else {}
        with suppress(BrokenPipeError):  # the gateway refused the request before it had the whole body
            connection.request(method, quote(path, safe="/?=&"), body, headers)
        yield connection.getresponse()
    except (OSError, http.client.HTTPException, ValueError) as error:
        if reason := wait_reason(directory):
            raise RuntimeError(f"this gateway waits for its group: {reason}") from error
        raise RuntimeError(
            f"no response from {directory / SOCKET} ({cause_of(error)}): this command needs the running gateway; "
            "start it, and run the command as the user who owns its data directory"
        ) from error
    finally:
        connection.close()


class _Connection(http.client.HTTPConnection):
    def __init__(self, directory: Path) -> None:
        super().__init__("localhost", timeout=RESPONSE_MAX_S)
        self._directory = directory

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        with address_of(self._directory) as address:
            self.sock.connect(address)


# Printing.


def _print_json(document: Any) -> None:
    print(json.dumps(document, indent=2, default=_printable))


show = functools.partial(results.print_result, _print_json)


def format_time(time_us: int) -> str:
    return datetime.fromtimestamp(time_us / 1e6, UTC).isoformat(timespec="seconds")


def _printable(value: Any) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)
