"""`zonegw init`: writes the configuration and the certificate of a new gateway."""

from __future__ import annotations

import argparse
import getpass
import hashlib
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from raftreg.config_check import bind_error
from raftreg.service.handwritten_files import input_lines
from raftreg.service.settings import find, read_toml, split_address, to_toml
from raftreg.service.settings_text import commented
from zonegw.cli import config as check
from zonegw.cli import init_tls
from zonegw.cli.certificate import parse_host
from zonegw.cli.connection import FILE_NAME, PACKAGED_CONFIG, Commands, add_directory, add_verb, named_config, show
from zonegw.cli.from_glance.carried import Carried
from zonegw.cli.from_glance.translation import translate_config
from zonegw.cli.new_files import write_files
from zonegw.config.gateway import Config, load
from zonegw.errors import ConfigError

if TYPE_CHECKING:
    from zonegw.sync.invitation import GatewayInvitation

IMAGES_PORT = 9292
INTERZONE_PORT = 9293
_TOKENS = "tokens.json"
_PASSWORD = "keystone-password"
# This file has a hash of the token and the options. It identifies a repeated command even after the token has expired,
# which takes an hour.
_RECORD = ".initialised"
_OPTIONS = (
    "address",
    "listen",
    "data_dir",
    "keystone",
    "keystone_user",
    "keystone_project",
    "interzone_port",
    "interzone_listen",
    "monitoring_listen",
    "group_raft_listen",
    "group_api_listen",
    "from_glance",
    "tls_cert",
    "tls_key",
    "learn_tenants",
    "tls_name",
    "plain_http",
    "trusted_proxy",
)
_TLS = {"ca": "tls/ca.pem", "cert": "tls/cert.pem", "key": "tls/key.pem"}


def add(commands: Commands, summary: str) -> None:
    init = add_verb(
        commands,
        "init",
        summary,
        _init,
        description="Set up a new gateway: fetch its certificate from the registry, and write it beside a commented "
        f"configuration, by default {PACKAGED_CONFIG}. The files belong to the owner of that directory. Running it "
        "again with the same arguments changes nothing.",
    )
    add_directory(init)
    mode = init.add_mutually_exclusive_group(required=True)
    mode.add_argument(
        "--join",
        metavar="TOKEN",
        help="the join token; use - to read it from standard input, so that `ps` doesn't show it",
    )
    mode.add_argument(
        "--dry-run",
        action="store_true",
        help="only print which settings --from-glance carries over, and which it leaves out",
    )
    init.add_argument(
        "--from-glance",
        metavar="FILE",
        type=Path,
        action="append",
        help="take the settings of this glance-api.conf and of the files that Glance reads with it, and list the "
        "options that are left out; repeat it for further files or directories",
    )
    init.add_argument(
        "--address",
        metavar="HOST",
        type=parse_host,
        help="the address at which other zones reach this machine; default: the address from which it reaches the "
        "registry",
    )
    init.add_argument(
        "--listen",
        metavar="HOST:PORT",
        type=_listen,
        help=f"listen address of the Images API; default: port {IMAGES_PORT} of --address, or of all addresses if "
        "--address is not local. If you give a loopback address here, a proxy on this machine is trusted",
    )
    init.add_argument(
        "--interzone-port",
        metavar="PORT",
        type=_port,
        help="the port at which other zones reach --address; default: the port of --interzone-listen, or "
        f"{INTERZONE_PORT}",
    )
    for flag, text in (
        (
            "--interzone-listen",
            "listen address for other zones, if it differs from --address and --interzone-port, as behind NAT",
        ),
        ("--monitoring-listen", "listen address for metrics and health checks without a token; default: none"),
        (
            "--group-raft-listen",
            "listen address for Raft traffic in a group of gateways; default: the gateway is in no group",
        ),
        ("--group-api-listen", "listen address for requests and image data within a group of gateways"),
    ):
        init.add_argument(flag, metavar="HOST:PORT", type=_listen, help=text)
    init.add_argument(
        "--data-dir",
        metavar="DIR",
        type=Path,
        help="the gateway's data directory; default: [PREFIX]/var/lib/zonegw for a configuration in "
        "[PREFIX]/etc/zonegw, otherwise `data` beside the configuration",
    )
    init.add_argument(
        "--keystone",
        metavar="URL",
        type=_url,
        help="also accept the tokens of this Keystone (API v3); reads the service user's password from standard input",
    )
    init.add_argument(
        "--learn-tenants",
        action="store_true",
        default=None,
        help="for a small zone: fetch the metadata of a project's private and shared images on first use",
    )
    init.add_argument("--keystone-user", metavar="NAME", default="glance", help="the service user; default: glance")
    init.add_argument(
        "--keystone-project", metavar="NAME", default="service", help="the service user's project; default: service"
    )
    init_tls.add_options(init)


def _port(text: str) -> int:
    if not (text.isascii() and text.isdecimal() and 0 < int(text) <= 65_535):
        raise argparse.ArgumentTypeError(f"{text!r} must be a port from 1 to 65535")
    return int(text)


def _listen(text: str) -> tuple[str, int]:
    try:
        return split_address(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _url(text: str) -> str:
    if not text.startswith(("http://", "https://")):
        raise argparse.ArgumentTypeError(f"{text!r} must be a URL, for example https://HOST:5000/v3")
    return text


def _host_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _init(arguments: argparse.Namespace) -> int:
    try:
        return _set_up(arguments)
    except PermissionError as error:
        if named_config(arguments) is not None:
            raise
        raise RuntimeError(
            f"{error.filename or PACKAGED_CONFIG}: {error.strerror}; run the command as root, or choose another place "
            "for the configuration with --config FILE"
        ) from None


def _new_file(arguments: argparse.Namespace) -> Path:
    """Return the path of the configuration to write. DIR need not exist yet."""
    path = named_config(arguments) or PACKAGED_CONFIG
    is_new_directory = arguments.config_directory is not None and path.suffix != ".toml"
    return path / FILE_NAME if is_new_directory or os.path.isdir(path) else path


def _set_up(arguments: argparse.Namespace) -> int:
    from zonegw.sync.invitation import fetch_invitation

    file = _new_file(arguments).absolute()
    if (arguments.group_raft_listen is None) != (arguments.group_api_listen is None):
        raise ConfigError("a gateway of a group needs both --group-raft-listen and --group-api-listen")
    if arguments.dry_run:
        return _preview(arguments)
    lines = input_lines()
    token = next(lines).strip() if arguments.join == "-" else arguments.join
    given = [f"{name}={value}" for name in _OPTIONS if (value := getattr(arguments, name)) is not None]
    record = hashlib.sha256(ascii([file.name, token, *given]).encode()).hexdigest().encode()
    if file.exists() and _has_content(file.parent / _RECORD, record):
        return _report_unchanged(arguments, file)
    carried = _carried(arguments)
    try:
        invitation = fetch_invitation(token, file.parent)
    except RuntimeError as error:
        if not file.exists():
            raise
        if (former := _former_invitation(file, token)) is None:
            raise _already_exists_error(file, f"and can't be compared ({error})") from None
        invitation = former
    values = _values(arguments, invitation, file.parent, carried)
    if file.exists():
        _require_same(file, values, invitation)
        if init_tls.differs(arguments, load(file).tls_cert):
            raise _already_exists_error(file, "with another images.tls_cert")
        return _report_unchanged(arguments, file)
    files = {_TLS["ca"]: invitation.ca, _TLS["cert"]: invitation.cert, _TLS["key"]: invitation.key}
    files |= carried.files
    for name, content in files.items():
        if (file.parent / name).exists() and (file.parent / name).read_bytes() != content:
            top = Path(name).parts[0]
            raise ConfigError(f"{file.parent / name} exists already: move {top} away, or choose another directory")
    files |= init_tls.add_certificate(arguments, values, file.parent)
    if not (file.parent / _TOKENS).exists():
        files[_TOKENS] = b'{"tokens": []}\n'
    if arguments.keystone:
        files[_PASSWORD] = _password(arguments.keystone_user, lines).encode()
    title = f"The gateway {invitation.gateway}. `zonegw config check` finds mistakes in this file."
    # The configuration is written last, so that an interrupted command can be repeated.
    write_files(file.parent, files | {_RECORD: record, file.name: commented(Config, values, title).encode()})
    if report := carried.report():
        print(report, file=sys.stderr)
    try:
        check.require_valid(file)
    except ConfigError as error:
        advice = f"wrote {file}: solve the problems above, then run `zonegw config check --config {file}`"
        raise ConfigError(*error.problems, advice) from None
    start = "systemctl enable --now zonegw" if file == PACKAGED_CONFIG else f"zonegw serve --config {file}"
    first = "run `zonegw group init` or `zonegw join`, then " if "group" in values else ""
    if carried.problems:
        first = f"solve or accept the problems above, which change who may do what; then {first}"
    endpoint, trust = init_tls.describe(values, file.parent)
    message = (
        f"wrote {file} for gateway {invitation.gateway} of zone {invitation.zone}\n"
        f"  Images API:   {endpoint['url']}\n"
        f"  other zones:  {values['interzone']['advertise']}\n"
        f"  data:         {file.parent / values['data_dir']}\n"
        f"{trust}{first}start it with: {start}"
    )
    document = {"config": str(file), "gateway": invitation.gateway, "zone": invitation.zone, "changed": True}
    return show(arguments, document | endpoint | (_remarks(carried) if arguments.from_glance else {}), message)


def _carried(arguments: argparse.Namespace) -> Carried:
    files = arguments.from_glance
    return translate_config(files, with_keystone=not arguments.keystone) if files else Carried()


def _remarks(carried: Carried) -> dict[str, Any]:
    return {
        "read": [str(file) for file in carried.read],
        "not_carried_over": carried.left_out,
        "problems": carried.problems,
        "to_do": [*carried.problems, *carried.to_do],
    }


def _preview(arguments: argparse.Namespace) -> int:
    if not arguments.from_glance:
        raise ConfigError("--dry-run needs --from-glance")
    carried = _carried(arguments)
    message = f"{to_toml(carried.values)}\n{carried.report()}".strip()
    return show(arguments, {"settings": carried.values} | _remarks(carried), message)


def _has_content(file: Path, content: bytes) -> bool:
    return file.exists() and file.read_bytes() == content


def _already_exists_error(file: Path, detail: str) -> ConfigError:
    return ConfigError(f"{file} exists already, {detail}: edit it, or move it and tls away for a new gateway")


def _former_invitation(file: Path, token: str) -> GatewayInvitation | None:
    """Reconstruct from an existing gateway's files the setup data that the registry returned for its join token,
    without certificate and key.

    Returns None unless the gateway belongs to the token's cluster, and has no `.initialised` file.
    """
    from zonegw.sync.invitation import GatewayInvitation, is_of_cluster

    ca = file.parent / _TLS["ca"]
    if (file.parent / _RECORD).exists() or not ca.exists() or not is_of_cluster(token, ca.read_bytes()):
        return None
    config = load(file)
    return GatewayInvitation(config.gateway, config.zone, list(config.endpoints), ca.read_bytes(), b"", b"")


def _require_same(file: Path, values: dict[str, Any], invitation: GatewayInvitation) -> None:
    """Raise ConfigError unless the existing configuration has the same cluster and `values` that `zonegw init` would
    write.

    `registry.endpoints` is not compared, because the registry's voters may have changed since. Neither are two settings
    that an existing file may lack.
    """
    existing = read_toml(file)
    tables = {name: table for name, table in values.items() if isinstance(table, dict) and name != "registry"}
    keys = ["zone", "gateway", "data_dir", *(f"{name}.{key}" for name, table in tables.items() for key in table)]
    keys += [name for name, rows in values.items() if isinstance(rows, list)]
    keys += [f"registry.{key}" for key in values["registry"] if key != "endpoints"]
    # No option sets these, and an existing file may lack them.
    keys = [key for key in keys if key not in ("images.stale_reads", "images.hold_public")]
    if other := [key for key in keys if find(existing, key) != find(values, key)]:
        raise _already_exists_error(file, f"with other values of {', '.join(other)}")
    if not _has_content(file.parent / _TLS["ca"], invitation.ca):
        raise _already_exists_error(file, "for another cluster")


def _report_unchanged(arguments: argparse.Namespace, file: Path) -> int:
    check.require_valid(file)
    config = load(file)
    message = f"{file} already configures gateway {config.gateway} of zone {config.zone}; nothing was changed"
    if config.tls_cert is None:
        message = f"{message}\n{init_tls.describe_plain(config.listen[0])}".rstrip()
    return show(
        arguments, {"config": str(file), "gateway": config.gateway, "zone": config.zone, "changed": False}, message
    )


def _values(
    arguments: argparse.Namespace, invitation: GatewayInvitation, directory: Path, carried: Carried
) -> dict[str, Any]:
    """Build the settings for the new zonegw.toml from the command line, the registry's response to the join token
    (`invitation`), and the settings carried over from Glance.
    """
    address = local = arguments.address or _own_address(invitation.endpoints)
    if bind_error((address, 0)) is not None:
        local = "::" if ":" in address else "0.0.0.0"
        print(
            f"zonegw: {address} is not an address of this machine, so the gateway listens on all addresses",
            file=sys.stderr,
        )
    interzone_listen = arguments.interzone_listen or (local, arguments.interzone_port or INTERZONE_PORT)
    values: dict[str, Any] = {
        "zone": invitation.zone,
        "gateway": invitation.gateway,
        "data_dir": str(arguments.data_dir.absolute() if arguments.data_dir else _data_dir(directory)),
        "images": {"listen": _host_port(*(arguments.listen or (local, IMAGES_PORT)))},
        "registry": {"endpoints": invitation.endpoints} | ({"learn_tenants": True} if arguments.learn_tenants else {}),
        "interzone": {
            "listen": _host_port(*interzone_listen),
            "advertise": f"https://{_host_port(address, arguments.interzone_port or interzone_listen[1])}",
        },
        "tls": _TLS,
        "auth": {"methods": ["tokens"], "tokens_file": _TOKENS},
    }
    values["images"]["stale_reads"] = True
    # A gateway of a group may be joining an existing zone.
    values["images"]["hold_public"] = "if-new" if arguments.group_raft_listen else True
    for name, table in carried.values.items():
        values[name] = values[name] | table if name in values else table
    init_tls.apply_options(arguments, values["images"])
    if arguments.monitoring_listen:
        values["monitoring"] = {"listen": _host_port(*arguments.monitoring_listen)}
    if arguments.group_raft_listen:
        raft = _host_port(*arguments.group_raft_listen)
        api = _host_port(*arguments.group_api_listen)
        values["group"] = {"directory": "group", "raft_listen": raft, "api_listen": api}
    if arguments.keystone:
        account = {"user": arguments.keystone_user, "project": arguments.keystone_project, "password_file": _PASSWORD}
        keystone = {"url": arguments.keystone, **account, **values["auth"].get("keystone", {})}
        values["auth"] |= {"methods": ["tokens", "keystone"], "keystone": keystone}
    return values


def _data_dir(directory: Path) -> Path:
    """Return the default data directory: PREFIX/var/lib/zonegw for a configuration in PREFIX/etc/zonegw, and otherwise
    the relative path `data`.
    """
    is_packaged = directory.parts[-2:] == PACKAGED_CONFIG.parent.parts[-2:]
    return directory.parents[1] / "var/lib/zonegw" if is_packaged else Path("data")


def _own_address(endpoints: list[str]) -> str:
    """Return the local IP address from which this machine reaches the registry, without sending it a packet. Raises
    ConfigError.
    """
    for url in map(urlsplit, endpoints):
        try:
            family, kind, _, _, peer = socket.getaddrinfo(url.hostname, url.port, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(peer)
                return str(probe.getsockname()[0])
        except OSError:
            continue
    raise ConfigError("the address of this machine is not known: name it with --address")


def _password(user: str, lines: Iterator[str]) -> str:
    """Prompt for the password of `user`, or take it from the remaining `lines` of standard input."""
    is_person = sys.stdin.isatty()
    password = getpass.getpass(f"password of {user} in Keystone: ") if is_person else next(lines, "")
    if not password:
        raise ConfigError(f"--keystone needs the password of {user} on standard input")
    return password
