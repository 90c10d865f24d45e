"""A Debian 13 machine for Podman and Kubernetes, with its own root, namespaces and control groups.

Its network has no way out, and it can change no setting of the host's kernel: see boot.sh. Each node has a copy of a
root file system that debootstrap makes once in .run/soak.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import subprocess
import time
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from chaos.checkout import ROOT, RUN_DIR
from chaos.cluster.processes import ProcessError, wait_until
from chaos.cluster.programs import CONDA_DIR, program
from ops.package.release import Skipped, run
from ops.soak import machines

SCRIPTS = Path(__file__).parent
# One command may wait for five pods to restart, one after the other, on a busy machine.
COMMAND_MAX_S = 900.0
WAIT_MAX_S = 300.0
_PACKAGES = (
    "aardvark-dns", "ca-certificates", "catatonit", "containerd", "containernetworking-plugins", "crun", "curl",
    "docker-registry", "iproute2", "iptables", "jq", "netavark", "nftables", "openssl", "podman", "podman-compose",
    "podman-docker", "runc",
)  # fmt: skip
_TEMPLATE = RUN_DIR / "soak" / f"node-{zlib.crc32(str(_PACKAGES).encode()):08x}"
_CONTROLLERS = ("blkio", "cpu", "cpuacct", "cpuset", "devices", "freezer", "memory", "pids", "systemd")
# The weight of 16 processes. With the default, all servers of the node together would get the CPU time of one.
_CPU_SHARES = 16 * 1024
_NAMESPACES = ("--mount", "--pid", "--ipc", "--uts", "--cgroup")
_PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/conda/bin"


def check_possible() -> None:
    """Raise Skipped if this machine can't run a node."""
    machines.check_possible()
    if not (program("prometheus") and all((CONDA_DIR / "bin" / name).exists() for name in ("kubelet", "coredns"))):
        raise Skipped("it needs Kubernetes, CoreDNS and Prometheus: run make deps")
    if not _own_groups().keys() >= {*_CONTROLLERS}:
        raise Skipped("it needs control groups of version 1, with a hierarchy for each controller")


@dataclass(frozen=True)
class Shell:
    """Root's shell on a node, in the directory `home`. Methods raise ProcessError."""

    root: Path
    entering: tuple[str, ...]
    home: str = "root"

    def open_another(self, home: str) -> Shell:
        """Return a new shell with its own home directory and kubectl context, and links to `ops` and the builds."""
        self.sh(f"mkdir /{home}; ln -sr /src/ops /root/* /{home}; install -Dm600 {{/kubernetes,/{home}/.kube}}/config")
        return Shell(self.root, self.entering, home)

    def path(self, name: str) -> Path:
        """Return the host's path of a file in `home`."""
        return self.root / self.home / name

    def attempt(self, script: str, *, for_apt: bool = False) -> subprocess.CompletedProcess[str]:
        """Run a script, which may fail. `for_apt` gives it the host's network, without the right to configure it."""
        network = ("setpriv", "--bounding-set=-net_admin") if for_apt else ("--net",)
        done = subprocess.run(
            [*self.entering, *network, "bash", "-eo", "pipefail", "-c", f"cd\n{script}"],
            env={"PATH": _PATH, "HOME": f"/{self.home}", "PODMAN_IGNORE_CGROUPSV1_WARNING": "1"},
            stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", timeout=COMMAND_MAX_S,
            check=False, umask=0o022,
        )  # fmt: skip
        with (self.root.parent / f"{self.home}.transcript").open("a", encoding="utf-8") as transcript:
            transcript.write(f"{time.strftime('%T')} # {script}\n{done.stdout}{done.stderr}\n")
        if done.stderr.startswith("nsenter:"):
            raise ProcessError(f"the node has stopped: {done.stderr}")
        return done

    def sh(self, script: str, *, for_apt: bool = False) -> str:
        """Run a script that must succeed, and return its output."""
        done = self.attempt(script, for_apt=for_apt)
        if done.returncode:
            raise ProcessError(f"`{script}` ended with {done.returncode}: {(done.stdout + done.stderr)[-1000:]}")
        return done.stdout.strip()

    def expect(self, script: str, output: str) -> None:
        """Run a script, and check that it prints exactly `output`."""
        if (found := self.sh(script)) != output:
            raise ProcessError(f"`{script}` printed {found!r} instead of {output!r}")

    def expect_refusal(self, script: str, reason: str) -> None:
        """Run a script, and check that it fails with `reason` in its standard error."""
        done = self.attempt(script)
        if not done.returncode or reason not in done.stderr:
            raise ProcessError(f"`{script}` was not refused with {reason!r}: {(done.stdout + done.stderr)[-1000:]}")

    def until(self, script: str) -> None:
        """Repeat a script until it succeeds."""
        if not wait_until(lambda: not self.attempt(script).returncode, WAIT_MAX_S, 2):
            self.sh(script)


@contextlib.contextmanager
def started(directory: Path) -> Iterator[Shell]:
    """Run a fresh node, and yield its shell. Raises BuildError and ProcessError.

    Afterwards only transcripts and logs remain in `directory`.
    """
    machines._make_base()
    _make_template()
    root = directory / "node"
    with contextlib.ExitStack() as stack:
        stack.callback(run, "rm", "-rf", "--one-file-system", root)
        run("cp", "-a", _TEMPLATE, root)
        stack.callback(run, "mv", root / "var/log", directory)
        shutil.copy("/etc/resolv.conf", root / "etc")
        shutil.copy(str(program("prometheus")), root / "usr/local/bin")
        groups = [stack.enter_context(_control_group(controller)) for controller in _CONTROLLERS]
        script = "".join(f"echo $$ >{shlex.quote(str(group))}/cgroup.procs; " for group in groups)
        joining = ("sh", "-ec", f'{script}exec "$@"', "-")
        env = {"PATH": _PATH, "CONTROLLERS": " ".join(_CONTROLLERS)}
        env |= {"CHECKOUT": str(ROOT), "BASE": str(machines.BASE), "CONDA": str(CONDA_DIR)}
        command = [*joining, "unshare", *_NAMESPACES, "--net", "--kill-child", "bash", "-e", str(SCRIPTS / "boot.sh")]
        process = stack.enter_context(
            subprocess.Popen(command, cwd=root, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )
        if process.stdout is None or process.stdout.readline() != b"up\n":
            raise ProcessError("the node did not start; its messages are above")
        (init,) = machines._children(process.pid)
        yield Shell(root, (*joining, "nsenter", f"--target={init}", *_NAMESPACES))


def _make_template() -> None:
    if _TEMPLATE.exists():
        return
    unfinished = _TEMPLATE.with_suffix(".unfinished")
    run("rm", "-rf", "--one-file-system", unfinished)
    run("debootstrap", "--variant=minbase", "trixie", unfinished)
    # No package may start its service on the host.
    (policy := unfinished / "usr/sbin/policy-rc.d").write_text("#!/bin/sh\nexit 101\n")
    policy.chmod(0o755)
    run("chroot", unfinished, "env", "-u", "TMPDIR", "apt-get", "install", "-y", "--no-install-recommends", *_PACKAGES)
    run("chroot", unfinished, "apt-get", "clean")
    unfinished.rename(_TEMPLATE)


def _own_groups() -> dict[str, str]:
    rows = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    return {controller.removeprefix("name="): path for _, controller, path in rows}


@contextlib.contextmanager
def _control_group(controller: str) -> Iterator[Path]:
    """Create a control group below that of this process, and remove it after the block."""
    group = Path(f"/sys/fs/cgroup/{controller}{_own_groups()[controller]}/node-{os.getpid()}")

    def is_removed() -> bool:
        with contextlib.suppress(OSError):  # its last processes may still be ending
            for directory, _, _ in os.walk(group, topdown=False):
                os.rmdir(directory)
        return not group.exists()

    group.mkdir()
    try:
        for name in ("cpuset.cpus", "cpuset.mems") if controller == "cpuset" else ():
            (group / name).write_text((group.parent / name).read_text())
        if controller == "cpu":
            (group / "cpu.shares").write_text(str(_CPU_SHARES))
        yield group
    finally:
        wait_until(is_removed, WAIT_MAX_S, 0.2)
