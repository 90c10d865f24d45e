"""Code that the `zonegw` commands share: common options, the connection to the running gateway, and printing."""

import argparse
import functools
import http.client
import json
import os
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import quote

from rich.table import Table

from raftreg.service.causes import cause_of
from raftreg.service.printing import CommandParser, HelpFormatter, print_table
from raftreg.service.settings import read_toml
from zonegw.config import gateway as config
from zonegw.errors import ConfigError
from zonegw.operators.socket import SOCKET, address_of

CONFIG_VARIABLE = "ZONEGW_CONFIG"
PACKAGED_CONFIG = Path("/etc/zonegw/zonegw.toml")
# Long enough for a response for which the gateway scans its whole database.
RESPONSE_MAX_S = 600
PIECE_BYTES = 1024 * 1024

Commands = Any  # argparse has no public name for what `add_subparsers` returns
Run = Callable[[argparse.Namespace], int]


# Parsers.


def add_noun(commands: Commands, name: str, text: str, examples: str) -> Commands:
    """Add the command group `zonegw NAME`, and return the object to which `add_verb` adds its subcommands."""
    noun = commands.add_parser(
        name,
        help=text,
        description=_sentence(text),
        epilog=f"examples:\n{examples}",
        formatter_class=HelpFormatter,
    )
    return noun.add_subparsers(
        required=True, metavar="VERB", parser_class=functools.partial(ExampleParser, examples=examples)
    )


class ExampleParser(CommandParser):
    """An argument parser whose help ends with the lines of `examples` that invoke its command."""

    def __init__(self, *, examples: str, prog: str, **options: Any) -> None:
        own = "".join(f"{line}\n" for line in examples.splitlines() if f"{line.strip()} ".startswith(f"{prog} "))
        shown = {"epilog": f"examples:\n{own}", "formatter_class": HelpFormatter}
        super().__init__(prog=prog, **{**shown, **options})
        self._examples = examples

    def add_subparsers(self, **options: Any) -> Any:
        options.setdefault("parser_class", functools.partial(ExampleParser, examples=self._examples))
        return super().add_subparsers(**options)


def add_verb(
    verbs: Commands, name: str, text: str, run: Run, *, description: str | None = None
) -> argparse.ArgumentParser:
    """Add the subcommand `name`, which calls `run` and has the options `--config` and `--json`. Return its parser."""
    verb: argparse.ArgumentParser = verbs.add_parser(name, help=text, description=description or _sentence(text))
    add_config(verb)
    verb.add_argument("--json", action="store_true", help="print one JSON document")
    verb.set_defaults(run=run)
    return verb


def _sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."


def add_config(command: argparse.ArgumentParser) -> None:
    """Add the option `--config`, which names the gateway's configuration file."""
    default = os.environ.get(CONFIG_VARIABLE)
    text = f"the gateway's configuration; default: ${CONFIG_VARIABLE}, or {PACKAGED_CONFIG}"
    command.add_argument("--config", type=Path, default=default, metavar="FILE", help=text)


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


def load_config(arguments: argparse.Namespace) -> config.Config:
    """Load the gateway's configuration from the file that `config_file` selects. Raises ConfigError."""
    file = config_file(arguments)
    settings = read_toml(file)
    if "group" in settings and "zone" not in settings:
        raise ConfigError(
            f"{file} has [group] and no zone, like that of a witness. For a witness, `config check`, `serve`, `join` "
            "and `rejoin` take --witness; run all other commands at a gateway, where `zonegw peer list` shows the "
            "witness"
        )
    return config.load(file)


def load_peer_config(arguments: argparse.Namespace) -> config.Config | config.WitnessConfig:
    """Load a witness's configuration if `--witness` is given, and otherwise a gateway's. Raises ConfigError."""
    return config.load_witness(config_file(arguments)) if arguments.witness else load_config(arguments)


def config_file(arguments: argparse.Namespace) -> Path:
    """Return the path of the configuration file: `--config`, which may name its directory, or else
    /etc/zonegw/zonegw.toml.

    Raises ConfigError if the default is needed and doesn't exist.
    """
    if arguments.config is None and not os.path.exists(PACKAGED_CONFIG):
        raise ConfigError(
            f"there is no {PACKAGED_CONFIG}, or this user can't read it: name the configuration with --config FILE or "
            f"${CONFIG_VARIABLE}. `zonegw init` writes one"
        )
    path = Path(arguments.config or PACKAGED_CONFIG)
    return path / "zonegw.toml" if os.path.isfile(path / "zonegw.toml") else path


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
        load_config(arguments).data_dir, method, path, json.dumps(body).encode() if body else None
    ) as response:
        if response.status >= 400:
            raise RuntimeError(json.loads(response.read())["error"])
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


def show(arguments: argparse.Namespace, document: Any, *shown: Table | str) -> int:
    """Print a command's result: `document` with `--json`, otherwise the human-readable tables and lines in `shown`.
    Return the exit status 0.
    """
    if arguments.json:
        print(json.dumps(document, indent=2, default=_printable))
        return 0
    for part in shown:
        if isinstance(part, str):
            print(part)
        else:
            print_table(part)
    return 0


def format_time(time_us: int) -> str:
    return datetime.fromtimestamp(time_us / 1e6, UTC).isoformat(timespec="seconds")


def _printable(value: Any) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)
