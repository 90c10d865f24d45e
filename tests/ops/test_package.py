"""What `make package` builds, and the units that it ships. `make soak ARGS=first-hour` runs them under systemd."""

from __future__ import annotations

import argparse
import contextlib
import importlib.metadata
import re
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from chaos.cluster.cluster import READY_TIMEOUT_S, Cluster
from ops.dev import setup
from ops.package import deb, manuals, release
from tests.harness import network

pytestmark = pytest.mark.slow

UNITS = sorted((deb.DEPLOY / "systemd").glob("*.service"))
TIMER = deb.DEPLOY / "systemd" / "zonegw-server-backup.timer"
PROGRAMS = Path(sys.executable).parent
# Of 100. systemd calls up to 49 "OK"; a unit without a sandbox has 96.
EXPOSURE_MAX = 20


def ran(*command: object, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(list(map(str, command)), cwd=cwd, capture_output=True, text=True, check=False)


def setting(unit: Path, key: str) -> str:
    (value,) = re.findall(rf"(?m)^{key}=(.*)$", unit.read_text())
    return str(value)


@pytest.mark.needs("systemd-analyze")
@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.name)
def test_systemd_accepts_a_unit_and_finds_it_well_confined(unit: Path, tmp_path: Path) -> None:
    copy = tmp_path / unit.name.replace("@", "@a")
    copy.write_text(re.sub(r"ExecStart=\S+", "ExecStart=/bin/true", unit.read_text()))
    verified = ran("systemd-analyze", "verify", "--man=no", copy)
    # An unknown key is only a warning.
    assert (verified.returncode, copy.name in verified.stderr) == (0, False), verified.stderr
    rated = ran("systemd-analyze", "security", "--offline=true", f"--threshold={EXPOSURE_MAX}", copy)
    assert rated.returncode == 0, rated.stdout + rated.stderr
    print(rated.stdout.splitlines()[-1])


@pytest.mark.needs("systemd-analyze")
def test_systemd_accepts_the_timer_whose_service_fails_if_a_server_is_left_out(tmp_path: Path) -> None:
    service = TIMER.with_suffix(".service")
    (tmp_path / service.name).write_text(re.sub(r"ExecStart=\S+", "ExecStart=/bin/true", service.read_text()))
    (copy := tmp_path / TIMER.name).write_text(TIMER.read_text())
    verified = ran("systemd-analyze", "verify", "--man=no", copy)
    assert (verified.returncode, copy.name in verified.stderr) == (0, False), verified.stderr
    assert "SuccessExitStatus" not in service.read_text()


@pytest.mark.parametrize("unit", [unit for unit in UNITS if unit.stem != TIMER.stem], ids=lambda unit: unit.name)
def test_a_wrong_configuration_ends_a_service_with_the_status_that_prevents_a_restart(
    unit: Path, tmp_path: Path
) -> None:
    program, *options, _ = shlex.split(setting(unit, "ExecStart"))
    wrong = tmp_path / "wrong.toml"
    wrong.write_text("no_such_key = 1\n")
    done = ran(PROGRAMS / Path(program).name, *options, wrong)
    assert str(done.returncode) == setting(unit, "RestartPreventExitStatus")
    assert "data_dir" in done.stderr


@pytest.mark.skipif(sys.platform != "linux", reason="systemd's socket has an address that only Linux knows")
def test_a_peer_and_a_gateway_tell_systemd_when_they_listen_and_when_they_stop(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, peers=["a"], gateways={"fra-1": "fra"})
    with contextlib.ExitStack() as ending, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        ending.callback(cluster.stop)
        systemd.bind("")  # a new name in the abstract namespace
        systemd.settimeout(READY_TIMEOUT_S)
        cluster.prepare()
        for name, listener in (("a", "api-a"), ("fra-1", "images-fra-1")):
            cluster.start_process(name, {"NOTIFY_SOCKET": f"@{systemd.getsockname()[1:].decode()}"})
            ready, status = systemd.recv(4096).decode().splitlines()
            assert (ready, status.partition("=")[0]) == ("READY=1", "STATUS")
            assert status.endswith(cluster.wiring.listen(listener))
            assert cluster.query_peer(name) if name == "a" else cluster.gateway_status(name)
            cluster.stop_process(name)
            assert systemd.recv(4096).startswith(b"STOPPING=1\n")
            assert cluster.processes[name].exit_status == 0


@pytest.fixture(scope="module")
def generated() -> dict[str, str]:
    return dict(manuals.files("2001-02-03"))


def all_below(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    yield parser
    for command in manuals.commands_of(parser).values():
        yield from all_below(command)


@pytest.mark.parametrize("program", manuals.PARSERS)
def test_the_man_page_of_a_command_has_all_its_verbs_and_options(program: str, generated: dict[str, str]) -> None:
    for name, command in manuals.commands_of(manuals.PARSERS[program]()).items():
        page = generated[f"man/man1/{program}-{name}.1"].replace("\\-", "-")
        for parser in all_below(command):
            options = {option for action in parser._actions for option in action.option_strings} - {"-h", "--help"}
            assert [word for word in (parser.prog, *options) if word not in page] == []


@pytest.mark.needs("groff", "grotty", "preconv", "troff")
def test_the_man_pages_are_formatted_without_a_warning(generated: dict[str, str], tmp_path: Path) -> None:
    for name, text in generated.items():
        if name.startswith("man/"):
            (tmp_path / "page").write_text(text)
            shown = ran("groff", "-man", "-Kutf8", "-Tutf8", "-ww", "-z", tmp_path / "page")
            assert (name, shown.returncode, shown.stderr) == (name, 0, "")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a bash that is new enough")
@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("raftreg ba", "backup"),
        ("raftreg backup ve", "verify"),
        ("raftreg backup verify yest", "yesterday.backup"),
        ("zonegw parked retry --new", "--new-uuid"),
    ],
)
def test_bash_completes_commands_options_and_files(
    typed: str, offered: str, generated: dict[str, str], tmp_path: Path
) -> None:
    program, *words = typed.split()
    (tmp_path / "yesterday.backup").touch()
    (tmp_path / "completion").write_text(generated[f"bash-completion/completions/{program}"])
    script = f"""
        . ./completion; COMP_WORDS=({typed}); COMP_CWORD={len(words)}; COMP_LINE='{typed}'; COMP_POINT={len(typed)}
        $(complete -p {program} | sed 's/.*-F //; s/ .*//'); echo "${{COMPREPLY[@]}}"
    """
    assert ran("bash", "-c", script, cwd=tmp_path).stdout.split() == [offered]


def required_by(name: str) -> set[str]:
    """What the metadata of the installed packages require on this machine, directly or not."""
    direct = [Requirement(text) for text in importlib.metadata.requires(name) or ()]
    names = {setup.normal_name(one.name) for one in direct if not one.marker or one.marker.evaluate({"extra": ""})}
    return names.union(*map(required_by, names))


def test_a_release_has_all_that_the_product_requires_and_no_tool_of_development() -> None:
    lock = release.run_time_lock((setup.LOCKS / "dev.txt").read_text())
    shipped = set(re.findall(r"(?m)^([\w.-]+)==", lock))
    assert required_by("raftreg") | required_by("cursive") | {"aiormq", "cursive"} <= shipped
    assert not shipped & {"pytest", "mypy", "ruff", "hypothesis", "argparse-manpage"}


@pytest.mark.timeout(setup.INSTALL_TIMEOUT_S)
@pytest.mark.needs("dpkg", "dpkg-deb", "git")
@pytest.mark.release
def test_the_debian_package_runs_with_nothing_but_debian_s_python(tmp_path: Path) -> None:
    with network.installing_packages():
        built = ran(sys.executable, "-m", "ops.package", "deb", "--into", tmp_path, cwd=setup.ROOT)
    assert built.returncode == 0, built.stderr
    if "skipped" in built.stdout:
        pytest.skip(built.stdout.splitlines()[-1])
    (package,), root = tmp_path.glob("raftreg_*.deb"), tmp_path / "root"
    release.run("dpkg-deb", "--raw-extract", package, root)
    release.run("md5sum", "--check", "--quiet", "DEBIAN/md5sums", cwd=root)
    assert (root / "lib/systemd/system" / TIMER.name).is_file()
    assert (root / "usr/share/raftreg/ansible/playbooks/files/haproxy.cfg").is_file()
    for place in ("alertmanager", "ansible/playbooks/files"):
        assert "inhibit_rules:" in (root / "usr/share/raftreg" / place / "alertmanager.yml").read_text()
    for unit in UNITS:
        assert (root / "lib/systemd/system" / unit.name).is_file()
        launcher = root / setting(unit, "ExecStart").split()[0].lstrip("/")
        python, option = launcher.read_text().splitlines()[0].removeprefix("#!/").split()
        assert importlib.metadata.version("raftreg") in release.run(root / python, option, launcher, "--version")
    import_all = (
        "import pkgutil, raftreg, zonegw\n"
        "for top in raftreg, zonegw:\n"
        "    for module in pkgutil.walk_packages(top.__path__, top.__name__ + '.'): __import__(module.name)\n"
        "zonegw.key_manager.signatures.load_cursive()\n"
        "print(raftreg.__file__)"
    )
    assert release.run(root / deb.ENVIRONMENT / "bin/python", "-I", "-c", import_all).startswith(str(root))
    assert ran("grep", "-rl", "-e", "raftreg-deb-", "-e", "raftreg-build-", "-e", tmp_path, root).stdout == ""


def test_the_compose_file_mounts_only_files_that_exist() -> None:
    directory = deb.DEPLOY / "container"
    mounted = re.findall(r"(?m)^ +- (\.[^:]+):", (directory / "compose.yaml").read_text())
    assert mounted
    assert [name for name in mounted if not (directory / name).exists()] == []
