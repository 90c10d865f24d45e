"""What an operator does wrong ends with a sentence that names the file or setting, never with a traceback.

Every command is given every kind of path that it can't use.
"""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Callable
from pathlib import Path

import pytest

from raftreg import config
from raftreg.backup import create as backup
from raftreg.cli.main import main as raftreg
from raftreg.client.client import Client
from tests.harness.registry import free_ports
from tests.harness.state.stored_peers import fill
from zonegw.cli.main import main as zonegw

pytestmark = pytest.mark.slow

PEER = ["--peer", "a=127.0.0.1:9,127.0.0.1:10"]
GROWN = [*PEER, "--peer", "b=127.0.0.1:11,127.0.0.1:12", "--peer", "c=127.0.0.1:13,127.0.0.1:14"]

# X is the broken path, everything else is right. `good`, `lost` (without a store) and `good.backup` exist.
REGISTRY_COMMANDS = """
    init X --offline
    serve X
    rejoin X
    rejoin --replace X
    status --config X
    status --endpoint https://127.0.0.1:9 --tls X
    peer list --offline --config X
    peer list --config X
    peer rewrite X GROWN --offline
    backup create X --config good/a --allow-stale
    backup create new.backup --config X --allow-stale
    backup verify X
    restore X lost/a --yes --offline
    restore good.backup X --yes --offline
    recover --from-survivor X --yes --offline
    recover --from-backup X lost/a --yes --offline
    observer add X ams=127.0.0.1:15 --offline
    certificate add X --client backup
    verify --offline X
    image list --config X
    config check X
    gateway add g --zone z --config X
"""
GATEWAY_COMMANDS = """
    serve --config X
    status --config X
    token create --config X --user alice --project demo
    token create --file X --user alice --project demo
    token list --file X
    token revoke 0 --file X
    config check --config X
    init --join x --config X
    parked list --config X
    parked retry --all --config X
    queue stats --config X
    id status --config X
    cache list --config X
    data orphan list --config X
"""


def lines(commands: str) -> list[str]:
    return [line.strip() for line in commands.strip().splitlines()]


@pytest.fixture(scope="module")
def prepared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("prepared")
    assert raftreg(["init", str(directory / "good"), *PEER, "--gateway", "ams-1=ams", "--offline"]) == 0
    fill(config.load(directory / "good" / "a"), 3)
    backup.create(config.load(directory / "good" / "a"), directory / "good.backup")
    shutil.copytree(directory / "good", directory / "lost")
    shutil.rmtree(directory / "lost" / "a" / "store")
    return directory


@pytest.fixture(autouse=True)
def short_deadline(monkeypatch):
    """No registry runs, and commands would try for ten seconds."""
    monkeypatch.setitem(Client.__init__.__kwdefaults__, "deadline_s", 0.3)


def broken_toml(at: Path) -> None:
    (at / "a" / "raftreg.toml").write_text("name = [")


def no_key(at: Path) -> None:
    (at / "a" / "tls" / "key.pem").unlink()
    shutil.rmtree(at / "clients")


def broken_key(at: Path) -> None:
    for key in (at / "ca.key", *at.rglob("key.pem")):
        key.write_text("no key")


def broken_store(at: Path) -> None:
    (at / "a" / "store" / "data.mdb").write_bytes(b"garbage" * 10_000)


def content(text: bytes) -> Callable[[Path], None]:
    def write(at: Path) -> None:
        at.write_bytes(text)

    return write


# How a path that does not exist is broken.
PATHS: dict[str, Callable[[Path], object]] = {
    "missing": lambda at: None,
    "empty": content(b""),
    "garbage": content(b"\x00\xff\xfe [["),
    "an empty directory": lambda at: at.mkdir(),
    "a link to itself": lambda at: at.symlink_to(at.name),
    "a link to nothing": lambda at: at.symlink_to("nowhere"),
}
# How a whole cluster's directory is broken. Commands get it, and the directory of its peer.
CLUSTERS: dict[str, Callable[[Path], object]] = {
    "broken TOML": broken_toml, "no key": no_key, "a broken key": broken_key, "a broken store": broken_store,
}  # fmt: skip
ELSEWHERE = {
    "below a file": "good.backup/x",
    "a name that is too long": "x" * 300,
    "not UTF-8": os.fsdecode(b"\xff\xfe"),
    "read-only": "/sys/new",
}


def check(command: str, path: Path | str, capfd: pytest.CaptureFixture[str], run: Callable[[list[str]], int]) -> str:
    """Run a command with the path, relative to the current directory. It must not raise; returns what it says."""
    words: list[str] = []
    for word in command.split():
        words += GROWN if word == "GROWN" else [str(path) if word == "X" else word]
    capfd.readouterr()
    status = run(words)
    out, err = capfd.readouterr()
    assert "Errno" not in out + err
    assert "Traceback" not in out + err
    assert status in (0, 1, 2)
    if status and err:
        assert err.startswith(("raftreg: ", "zonegw: "))
    assert status == 0 or out or err
    return out + err


@pytest.mark.parametrize("command", lines(REGISTRY_COMMANDS))
def test_a_registry_command_with_a_broken_path_ends_with_a_sentence(
    command: str, prepared: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    for number, (name, make) in enumerate([*PATHS.items(), *CLUSTERS.items(), *((n, None) for n in ELSEWHERE)]):
        here = tmp_path / str(number)
        shutil.copytree(prepared, here)
        monkeypatch.chdir(here)
        path = Path(ELSEWHERE.get(name, "broken"))
        if name in CLUSTERS:
            shutil.copytree("good", path)
        if make is not None:
            make(path)
        said = check(command, path, capfd, raftreg)
        if name in CLUSTERS:
            check(command, path / "a", capfd, raftreg)
        if name == "missing" and not command.startswith(("init", "backup create X")):
            assert "broken" in said
        shutil.rmtree(here)


GATEWAY = """
zone = "ams"
gateway = "ams-1"
data_dir = "{data_dir}"
[images]
listen = "127.0.0.1:{port}"
[registry]
endpoints = ["https://127.0.0.1:9"]
[tls]
ca = "{ca}"
cert = "{cert}"
key = "{key}"
[auth]
methods = ["tokens"]
tokens_file = "{tokens_file}"
"""
TLS = "good/gateways/ams-1/tls"


def gateway(**changes: object) -> Path:
    """Write the configuration of a gateway that would start, but for the changes."""
    settings: dict[str, object] = {name: f"{TLS}/{name}.pem" for name in ("ca", "cert", "key")}
    settings |= {"data_dir": "data", "port": 0, "tokens_file": "tokens.json"} | changes
    file = Path("zonegw.toml")
    file.write_text(GATEWAY.format(**settings), encoding="utf-8", errors="surrogateescape")
    return file


@pytest.fixture
def here(prepared: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Path:
    """A copy of the prepared directory with a token file, as the current one."""
    shutil.copytree(prepared, tmp_path / "here")
    monkeypatch.chdir(tmp_path / "here")
    assert zonegw(["token", "create", "--file", "tokens.json", "--user", "alice", "--project", "demo"]) == 0
    return tmp_path / "here"


@pytest.mark.parametrize("command", lines(GATEWAY_COMMANDS))
def test_a_gateway_command_with_a_broken_path_ends_with_a_sentence(
    command: str, here: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    for number, (name, make) in enumerate([*PATHS.items(), *((name, None) for name in ELSEWHERE)]):
        path = Path(ELSEWHERE.get(name, f"broken{number}"))
        if make is not None:
            make(path)
        check(command, path, capfd, zonegw)
    if not command.startswith(("serve", "token create --file")):
        check(command, gateway(), capfd, zonegw)  # no gateway runs


@pytest.mark.parametrize("setting", ["ca", "cert", "key", "tokens_file", "data_dir"])
def test_a_gateway_names_the_path_that_it_cannot_use(
    setting: str, here: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    broken = [*PATHS.items(), *((name, None) for name in ELSEWHERE if name != "not UTF-8")]
    for number, (name, make) in enumerate(broken):
        if setting == "data_dir" and name in ("missing", "an empty directory"):
            continue  # the gateway can use these
        path = Path(ELSEWHERE.get(name, f"broken{number}"))
        if make is not None:
            make(path)
        assert str(path)[:20] in check(
            "serve --config X", gateway(**{"data_dir": f"data{number}", setting: path}), capfd, zonegw
        )


@pytest.mark.parametrize("text", [b"garbage" * 10_000, b"x" * 100])
def test_a_gateway_names_the_store_that_is_damaged(text: bytes, here: Path, capfd: pytest.CaptureFixture[str]) -> None:
    store = Path("data/store")
    store.mkdir(parents=True)
    (store / "data.mdb").write_bytes(text)
    assert "data/store" in check("serve --config X", gateway(), capfd, zonegw)


@pytest.mark.parametrize("run", [raftreg, zonegw])
@pytest.mark.parametrize("command", ["--config x status", "--config=x status"])
def test_an_option_before_the_command_is_shown_in_its_place(run, command, capfd):
    with pytest.raises(SystemExit, match="2"):
        run(command.split())
    assert "COMMAND --config ..." in capfd.readouterr().err


def test_an_address_in_use_is_named(here: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert f"127.0.0.1:{port}" in check("serve --config X", gateway(port=port), capfd, zonegw)
        (free,) = free_ports(1)  # only root could listen on the ports of the example
        for name, raft, api in (("raft", port, free), ("api", free, port)):
            shutil.copytree("good", name)
            file = Path(name, "a", "raftreg.toml")
            file.write_text(file.read_text().replace(':9"', f':{raft}"').replace(':10"', f':{api}"'))
            assert f"127.0.0.1:{port}" in check("serve X", f"{name}/a", capfd, raftreg)


@pytest.mark.parametrize("host", ["..example", "a..example", "a" * 64, "a b", "a%00", "10.0.0.1/24", "[::1"])
def test_a_host_name_that_dns_can_not_have_is_refused(host: str, here: Path, capfd: pytest.CaptureFixture[str]) -> None:
    file = Path("good/a/raftreg.toml")
    file.write_text(file.read_text().replace("127.0.0.1", host))
    assert "HOST:PORT" in check("serve X", "good/a", capfd, raftreg)


def unknown_name(*arguments, **options):
    raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")


def test_a_host_name_that_is_not_ascii_is_refused(here: Path, capfd: pytest.CaptureFixture[str], monkeypatch) -> None:
    peer = "a=zürich.example:9590,zürich.example:9591"
    assert "xn--" in check(f"init new --peer {peer}", "", capfd, raftreg)
    monkeypatch.setattr(socket, "getaddrinfo", unknown_name)
    assert "zürich" in check("status --endpoint https://zürich:9 --tls good/a/tls", "", capfd, raftreg)
    file = Path("good/a/raftreg.toml")
    file.write_text(file.read_text().replace("127.0.0.1", "zürich"))
    assert "ASCII" in check("serve X", "good/a", capfd, raftreg)
