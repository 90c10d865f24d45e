"""A user without root or a checkout installs raftreg, and follows the README's example and then the tutorial on IDs.

All commands go to one shell, and only their placeholders are replaced. The pages' fixed ports are free, because the
test runs in its own network namespace.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import tempfile
from pathlib import Path

import pytest

from chaos.checkout import ROOT
from chaos.cluster import environment
from chaos.cluster.processes import wait_until
from ops.package import release
from tests.harness import network
from tests.harness.guide import START_MAX_S, blocks_of, commands_of

pytestmark = [pytest.mark.release, pytest.mark.needs("root", "chown", "curl", "git", "jq"), pytest.mark.timeout(1800)]

NOBODY = 65534
# Far more than four servers need. It keeps a runaway command from exhausting the machine.
THREADS_MAX = 1000
README = "../../README.md"
_STATUS = "exit status: "


class Shell:
    """The shell of an unprivileged user. `serve` commands run in its background, in place of further terminals."""

    def __init__(self, home, variables):
        self.home = home
        self.placeholders = {}
        self.servers = {}
        self._bash = subprocess.Popen(
            ["bash", "-o", "pipefail"],
            cwd=home,
            env=variables | {"HOME": str(home), "TMPDIR": str(home), "PATH": "/usr/bin:/bin"},
            user=NOBODY,
            group=NOBODY,
            extra_groups=[],
            start_new_session=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.run(f"ulimit -u {THREADS_MAX}")

    def close(self):
        os.killpg(self._bash.pid, signal.SIGKILL)
        self._bash.communicate()

    def run(self, command, *, fails=False):
        """Run a command, check its exit status, and return its output."""
        print(f"{{ {command}\n}} </dev/null; echo {_STATUS}$?", file=self._bash.stdin, flush=True)
        output = ""
        for line in self._bash.stdout:
            output += line
            if _STATUS in line:
                break
        output, _, status = output.partition(_STATUS)
        print(f"$ {command}\n{output}")
        assert bool(int(status)) == fails, output
        assert "Traceback" not in output
        return output

    def follow(self, page, heading):
        """Run the shell commands and Python programs below a page's heading, and return their output."""
        blocks = [block for block in blocks_of(page) if heading in block.headings]
        assert blocks
        output = ""
        for block in blocks:
            if block.language == "python":
                output += self.run(f"python <<'END'\n{block.text}END")
            elif block.language == "sh":
                output += self.enter(block)
        return output

    def enter(self, block):
        """Run the commands of a block with their placeholders replaced, and return their output."""
        output = ""
        for written in commands_of(block.text):
            command = re.sub(r"\w+", lambda word: self.placeholders.get(word[0], word[0]), written)
            if re.match(r"\w+ serve ", command):
                self._start_server(command.partition("#")[0].strip())
            else:
                output += self.run(command)
            if token := re.search(r"--join (\S+)", output):
                self.placeholders["TOKEN"] = token[1]
        return output

    def _start_server(self, command):
        log = Path(self.run("mktemp").strip())
        self.servers[command] = self.run(f"{{ exec {command}\n}} >{log} 2>&1 & echo $!").split()[-1]
        assert wait_until(lambda: "listens on" in log.read_text(), START_MAX_S, 0.1), log.read_text()

    def interrupt_servers(self):
        """Send each server the signal of Ctrl-C, and check that it exits successfully."""
        while self.servers:
            _, pid = self.servers.popitem()
            self.run(f"kill -INT {pid}; wait {pid}")


@pytest.fixture(params=["wheel", "git"])
def shell(request):
    """A shell in which the README's installation from this source is active. The git URL has the last commit."""
    if not network.is_isolated():
        pytest.skip(network.NO_NAMESPACE)
    (installation,) = (block for block in blocks_of(README) if "pip install" in block.text)
    # Only its owner can enter tmp_path.
    with tempfile.TemporaryDirectory(prefix="raftreg-user-") as directory:
        home = Path(directory)
        if request.param == "wheel":
            source = str(release.build_wheel(ROOT, home))
        else:
            # When pip clones a shallow repository from a file URL, git 2.39 starts processes without end.
            assert release.run("git", "rev-parse", "--is-shallow-repository") == "false\n", "run git fetch --unshallow"
            release.run("git", "clone", "--bare", "--single-branch", ROOT.as_uri(), home / "raftreg.git")
            source = f"git+{home.as_uri()}/raftreg.git"
        release.run("chown", "-R", f"{NOBODY}:{NOBODY}", home)
        with network.installing_packages(), contextlib.closing(Shell(home, environment.for_pip(os.environ))) as online:
            online.placeholders["SOURCE"] = source
            online.run("mkdir example && cd example")
            online.enter(installation)
        with contextlib.closing(Shell(home, {"LANG": "C.UTF-8"})) as offline:
            offline.run("cd example && . venv/bin/activate")
            yield offline


def numbers_in(output):
    return [int(line) for line in output.splitlines() if line.isdigit()]


def test_the_example_of_the_readme_and_then_the_tutorial_on_ids(shell):
    example = shell.follow(README, "Example")
    assert numbers_in(example) == [1]
    assert "| ID | Name |" in example

    # Each ordinary mistake gets its remedy, and does no harm to the steps after it.
    init = next(commands_of(next(block.text for block in blocks_of("ids.md") if block.language == "sh")))
    join = "zonegw init --address 127.0.0.1 --config ams/zonegw.toml --join"
    second_token = re.search(
        r"--join (\S+)", shell.run("raftreg gateway add ams-1 --zone ams --all-projects --config registry")
    )[1]
    for mistake, remedy in (
        ("raftreg id allocate", "--config"),
        ("raftreg serve registry/a", "stop it first"),
        ("raftreg serve registry/b", "name the directory of a peer"),
        ("zonegw serve --config fra/zonegw.toml", "another gateway uses"),
        (f"{join} TOKEN", "copy the whole line"),
        (f"{join} {shell.placeholders['TOKEN'][:-9]}", "copy the whole line"),
        ("(cd .. && zonegw serve --config fra/zonegw.toml)", "current directory"),
        (f"{join.replace('ams/', 'again/')} {second_token}", "stop the program that listens there"),
        (init, "another directory"),
        (f"mkdir tutorial && cd tutorial && {init}", "Stop it"),
    ):
        assert remedy in shell.run(mistake, fails=True)
    shell.interrupt_servers()
    assert "raftreg serve DIR" in shell.run("raftreg id allocate --config ../registry", fails=True)
    assert "another directory" in shell.run(f"(cd .. && {init})", fails=True)

    shell.follow("ids.md", "Start a registry")
    assert shell.follow("ids.md", "Allocate by command") == "1\n2 101\n"
    assert shell.follow("ids.md", "Allocate with curl").count('"first":102,"last":106') == 2
    assert shell.follow("ids.md", "Allocate in Python") == "107 107\n108 171\n172 173\n"

    leader = re.search(r'"leader":"(\w)"', shell.run("raftreg status --json"))[1]
    shell.placeholders |= {"LEADER": leader, "PID": shell.servers[f"raftreg serve registry/{leader}"]}
    before, after = numbers_in(shell.follow("ids.md", "Kill the leader"))
    assert before < after

    shell.placeholders["PIDS"] = " ".join(shell.servers.values())
    shell.follow("ids.md", "Give a zone a block")
    assert wait_until(lambda: json.loads(shell.run("zonegw status --json || true"))["ids_on_hand"], START_MAX_S, 0.2)
    (block,) = json.loads(shell.run("raftreg block list --json"))["blocks"]
    in_zone, at_registry = numbers_in(shell.follow("ids.md", "Partition the zone"))
    assert after < in_zone == block["first"] < block["last"] < at_registry

    metrics = shell.follow("ids.md", "Read the metrics")
    assert "raftreg_ids_next" in metrics
    assert "zonegw_ids_on_hand" in metrics
    shell.interrupt_servers()
