"""Runs the ```sh blocks of the pages in docs/guide, command by command, on example machines that are directories.

    with Guide(tmp_path) as guide:
        guide.run("zones.md")                               # all blocks of the page, in order
        guide.run("zones.md", "Add a zone")                 # those below these headings

A block begins with `# on 10.0.0.1`, or `# on 10.0.0.1 and 10.0.0.2` to run on each; otherwise it runs where the block
before it did. Each machine keeps its variables and its working directory.

| the page says | the test uses |
|---|---|
| 10.0.X.Y | a loopback address of this run; so the ports stay as they are |
| 127.0.0.1, 0.0.0.0 | another loopback address for each machine; the machine's address |
| /etc, /var, /srv, /opt, /mnt, /root, also after `HOST:` | a directory of the machine |
| /usr/share/raftreg | ops/deploy |
| `scp`; `sudo`, `sudo -u USER`; `chown` | `cp`; the command itself; nothing |
| `systemctl start`, `enable --now`, `restart`, `stop` | a process, as the unit in ops/deploy/systemd describes it |
| `raftreg serve`, `zonegw serve`, a command in `waiting` | a process; the page goes on when that is ready |
| `apt-get`, `apt`, `journalctl` | nothing: they are listed in `not_run` |
| `python3 -m pip` | the command itself, with the machine's network |
"""

from __future__ import annotations

import os
import re
import secrets
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.checkout import ROOT
from chaos.cluster import environment
from chaos.cluster.processes import KILL_WAIT_S, Process, wait_until
from ops.dev import setup
from ops.dev.guide_pages import ADDRESS, PAGES, Block, blocks_of, commands_of
from tests.harness import commands, network

__all__ = ["DEPLOY", "PAGES", "START_MAX_S", "Guide", "blocks_of", "commands_of"]

DEPLOY = ROOT / "ops" / "deploy"
FIRST_MACHINE = "10.0.0.1"
# Long enough for a busy machine. A loop is one command, and may start `openstack` over a dozen times.
COMMAND_MAX_S = 300.0
START_MAX_S = 90.0

_DIRECTORIES = ("etc", "var", "srv", "opt", "mnt", "root")
_EXAMPLE = re.compile(
    rf"(?:(?<![\w./}})-])|(?<=:-))(?:(?:(?:root@)?(?P<host>{ADDRESS}):)?(?P<path>/(?:{'|'.join(_DIRECTORIES)}))\b"
    rf"|(?P<shipped>/usr/share/raftreg)\b)|(?<![\w.])(?P<address>{ADDRESS}|127\.0\.0\.1|0\.0\.0\.0)\b"
)
_NOT_RUN = re.compile(r"(?:sudo )?(apt-get|apt|journalctl) ")
_SYSTEMCTL = re.compile(r"(?:sudo )?systemctl (start|enable --now|restart|stop) ([^#]+)")
_SHELL = """
scp() { cp "$@"; }; sudo() { if [ "$1" = -u ]; then shift 2; fi; "$@"; }; chown() { :; }
set -a -e -o pipefail
"""
_LISTENS = "listens on|is a witness"
_STARTED = {"haproxy": "New worker", "prometheus": "Server is ready", "prometheus-alertmanager": "Listening on"}
# Units that ops/deploy/systemd does not have.
_OTHER_UNITS = {
    "haproxy": "Environment=KEEP_USER=1\nEnvironmentFile=/etc/default/haproxy\n"
    "ExecStart=haproxy -W -db -f /etc/haproxy/haproxy.cfg",
    "prometheus": "EnvironmentFile=/etc/default/prometheus\n"
    "ExecStart=prometheus $ARGS --config.file=/etc/prometheus/prometheus.yml "
    "--storage.tsdb.path=/var/lib/prometheus --web.listen-address=0.0.0.0:9090",
    "prometheus-alertmanager": "ExecStart=alertmanager --config.file=/etc/prometheus/alertmanager.yml "
    "--storage.path=/var/lib/alertmanager --web.listen-address=127.0.0.1:9093 --cluster.listen-address=",
    "raftreg@": "ExecStart=raftreg serve /var/lib/raftreg/%i",
    "zonegw": "ExecStart=zonegw serve --config /etc/zonegw/zonegw.toml",
}


class Guide:
    """The machines of the guide's examples. Leaving the `with` block stops all processes, and fails if any has failed.

    `values` maps placeholders of a page, such as UUID but not $UUID, to their replacements. `carried` maps placeholders
    to patterns for what a reader copies from earlier output: the first group of the last match.

    `waiting` maps patterns of commands that keep running in another terminal to the pattern of the output after which
    the page continues. `patient` has patterns of commands that are repeated until they succeed, since a reader types
    them seconds later than a test.

    With `off_loopback`, the machines get other addresses in the test's network namespace, where TLS is the default.
    """

    def __init__(self, directory: Path, *, off_loopback: bool = False) -> None:
        if off_loopback and not network.is_isolated():
            pytest.skip(network.NO_NAMESPACE)
        if sys.platform != "linux":
            pytest.skip("only Linux has the many loopback addresses that the guide's machines need")
        self.directory = directory
        self.values: dict[str, str] = {}
        self.carried: dict[str, str] = {}
        self.waiting: dict[str, str] = {r"\b(raftreg|zonegw) serve\b": _LISTENS}
        self.patient: list[str] = []
        self.commands: list[str] = []
        """The commands of pages that were run, once for each machine."""
        self.not_run: list[str] = []
        self.output = ""
        """The output of all commands so far."""
        self.processes: dict[tuple[str, str], Process] = {}
        """The background processes, by machine and by unit or command."""
        self._machines = [FIRST_MACHINE]
        self._off_loopback = off_loopback
        self._network = 2 + 2 * secrets.randbelow(126), secrets.randbelow(256)

    def __enter__(self) -> Guide:
        return self

    def __exit__(self, error: object, *details: object) -> None:
        failed = [process.ending() for process in self.processes.values() if process.exit_status]
        for (_, name), process in self.processes.items():
            # HAProxy's first process has to end its second one.
            process.stop(grace_s=KILL_WAIT_S if name == "haproxy" else 0)
        assert error is not None or not failed, "\n".join(failed)

    def run(self, page: str, *headings: str) -> str:
        """Run the sh blocks of a page, or those below `headings`, and return their output. Give literal strings:
        tests/ops/test_guide.py reads the calls to find blocks that no test runs."""
        blocks = [block for block in blocks_of(page) if block.language == "sh"]
        unknown = set(headings) - {heading for block in blocks for heading in block.headings}
        assert blocks, f"{page} has no sh block"
        assert not unknown, f"{page} has no sh block below {unknown}"
        before = len(self.output)
        for block in blocks:
            if not headings or set(headings) & set(block.headings):
                self._run_block(block)
        return self.output[before:]

    def _run_block(self, block: Block) -> None:
        self._machines = block.machines or self._machines
        for machine in self._machines:
            for command in commands_of(block.text):
                self.commands.append(command)
                if any(re.search(pattern, command) for pattern in self.patient):
                    self.until(command, on=machine)
                elif command.startswith("python3 -m pip "):
                    with network.installing_packages():
                        self.sh(command, on=machine)
                else:
                    self.sh(command, on=machine)

    def sh(self, command: str, *, on: str = FIRST_MACHINE, status: int = 0) -> str:
        """Run one command as if it stood in a page, and return its output and errors. It must end with `status`."""
        if _NOT_RUN.match(command):
            self.not_run.append(command)
            return ""
        if systemctl := _SYSTEMCTL.match(command):
            for unit in systemctl[2].split():
                self._control(on, systemctl[1], unit.removesuffix(".service"))
            return ""
        state = shlex.quote(str(self.path("/shell", on)))
        script = f"{_SHELL}. {state}\n"
        ready = next((ready for pattern, ready in self.waiting.items() if re.search(pattern, command)), None)
        if ready is not None:
            script += "exec " + self.real(re.sub(r"^sudo (-u \S+ )?", "", command), on)
            output = self._start(on, command, script, ready)
        else:
            script += (
                f"PATH={shlex.quote(str(commands.programs()))}:$PATH\n{self.real(command, on)}\n"
                f'ended=$?\nPATH=${{PATH#*:}}\n{{ export -p; echo "cd ${{PWD@Q}}"; }} >{state}\nexit $ended'
            )
            done = subprocess.run(
                ["bash", "-c", script], env=self._environment(on), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT, text=True, errors="replace", timeout=COMMAND_MAX_S, check=False,
            )  # fmt: skip
            output = done.stdout
            assert done.returncode == status, f"on {on}: {command}\nended with {done.returncode}:\n{output}"
        print(f"{on}# {command}\n{output}", end="")
        self.output += output
        return output

    def until(self, command: str, *, on: str = FIRST_MACHINE) -> None:
        """Repeat a command until it succeeds, for up to START_MAX_S."""
        probe = f"if {command}\nthen echo it holds; fi"
        assert wait_until(lambda: self.sh(probe, on=on).endswith("it holds\n"), START_MAX_S, 0.2), command

    # -- the example's addresses and paths --------------------------------------------------------------------------

    def address(self, example: str, on: str = FIRST_MACHINE) -> str:
        """Return the address that stands for an example address, as seen from the machine `on`."""
        machine = example if example.startswith("10.") else on
        zone, number = map(int, machine.split(".")[2:])
        assert max(zone, number) < 16, f"use addresses up to 10.0.15.15, not {machine}"
        if self._off_loopback and example != "127.0.0.1":
            address = f"198.19.{self._network[1]}.{zone * 16 + number}"
            network.add_address(address)
            return address
        return f"127.{self._network[0] + (example == '127.0.0.1')}.{self._network[1]}.{zone * 16 + number}"

    def path(self, example: str, on: str = FIRST_MACHINE) -> Path:
        """Return the real path that stands for an absolute path on the machine `on`."""
        root = self.directory / on
        if not root.exists():
            for name in (*_DIRECTORIES, "etc/default", "etc/haproxy", "var/lib", "var/log", "var/backups"):
                (root / name).mkdir(parents=True)
            for packaged in ("etc/raftreg", "etc/zonegw", "var/lib/raftreg", "var/lib/zonegw"):
                (root / packaged).mkdir()
            (root / "shell").write_text(f"cd {shlex.quote(str(root / 'root'))}\n")
        return root / example.lstrip("/")

    def real(self, text: str, on: str = FIRST_MACHINE) -> str:
        """Return `text` with its example addresses, paths and placeholders replaced by those of this run."""

        def replaced(match: re.Match[str]) -> str:
            if match["address"]:
                return self.address(match["address"], on)
            return str(DEPLOY if match["shipped"] else self.path(match["path"], match["host"] or on))

        text = _EXAMPLE.sub(replaced, text)
        copied = {
            word: found[-1] for word, pattern in self.carried.items() if (found := re.findall(pattern, self.output))
        }
        for word, value in (copied | self.values).items():
            text = re.sub(rf"(?<![\w$])(?<!\$\{{){re.escape(word)}(?![\w=])", value.replace("\\", r"\\"), text)
        return text

    def _environment(self, machine: str) -> dict[str, str]:
        programs = [Path(sys.executable).parent, setup.CLIENTS.path / "bin"]
        path = os.pathsep.join([*map(str, programs), os.environ["PATH"]])
        # Without the variable, `zonegw` would look in the real /etc.
        own = {"HOME": self.real("/root", machine), "ZONEGW_CONFIG": self.real("/etc/zonegw/zonegw.toml", machine)}
        return environment.clean(os.environ) | own | {"PATH": path}

    # -- processes --------------------------------------------------------------------------------------------------

    def _control(self, machine: str, verb: str, unit: str) -> None:
        """Do what `systemctl VERB UNIT` would do on a machine."""
        running = self.processes.get((machine, unit))
        if running is not None and verb in ("stop", "restart"):
            assert running.running or verb == "stop", running.ending()
            self.processes.pop((machine, unit)).stop()
        elif running is not None and running.running:
            return
        if verb != "stop":
            self._start(machine, unit, self.real(_script_of(unit), machine), _STARTED.get(unit, _LISTENS))
        print(f"{machine}# systemctl {verb} {unit}")

    def _start(self, machine: str, name: str, script: str, ready: str) -> str:
        """Start a process and return its output so far, once that matches `ready`."""
        if (earlier := self.processes.get((machine, name))) is not None:
            assert not earlier.running, f"on {machine}, this runs already: {name}"
        log = self.path("/var/log", machine) / (re.sub(r"\W+", "-", name)[:60] + ".log")
        log.touch()
        begin = log.stat().st_size
        process = Process(f"{name} on {machine}", ["bash", "-c", script], log=log, env=self._environment(machine))
        self.processes[machine, name] = process
        process.start()

        def output() -> str:
            return log.read_bytes()[begin:].decode(errors="replace")

        wait_until(lambda: not process.running or re.search(ready, output()) is not None, START_MAX_S, 0.05)
        assert re.search(ready, output()), f"failed start: {process.ending()}"
        return output()


def _script_of(unit: str) -> str:
    """Return a shell script that starts a unit as systemd does, without its user, sandbox and privileged steps."""
    template, at, instance = unit.partition("@")
    file = DEPLOY / "systemd" / f"{template}{at}.service"
    text = (file.read_text() if file.exists() else _OTHER_UNITS[template + at]).replace("%i", instance)
    steps = {
        "Environment": "export {}", "EnvironmentFile": "if [ -f {0} ]; then . {0}; fi", "WorkingDirectory": "cd {}",
        "ExecStartPre": "{}", "ExecStart": "exec {}",
    }  # fmt: skip
    lines = ["set -a -e"]
    for key, step in steps.items():
        values = re.findall(rf"(?m)^{key}=(?!-?\+)-?(?:/usr/bin/)?(.+)", text.replace("\\\n", " "))
        lines += map(step.format, values)
    return "\n".join(lines)
