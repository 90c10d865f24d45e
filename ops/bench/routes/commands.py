"""The commands of both programs that read, and their CPU time at the servers.

`tests/ops/test_irreversible_commands.py` walks both command trees, and makes each new command say whether it only
reads. Those that do are listed here.
"""

from __future__ import annotations

import asyncio
import resource
import shlex
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from string import Template

from chaos.checkout import ROOT
from chaos.cluster.processes import ProcessError, python_command
from ops.bench.images_api import GATEWAY
from ops.bench.routes import timing
from ops.bench.routes.catalogue import BACKUP, PROJECT, SERVER_NAME, ZONES
from ops.bench.routes.figures import Timing
from ops.bench.routes.forms import PAGE, Untimed
from ops.bench.routes.registry_forms import NAMESPACE, PROGRAM, RULE, SESSION
from ops.bench.routes.rig import Rig

_LOCAL = Untimed("it reads no catalogue")
_EMPTY_QUEUE = Untimed("it needs a pending or parked write")
READING: dict[str, str | Untimed] = {
    "raftreg status": "", "raftreg peer list": "", "raftreg verify": "--scrub", "raftreg digest": "",
    "raftreg certificate list": "", "raftreg image list": f"--filter checksum={BACKUP['attributes']['checksum']}",
    "raftreg image show": BACKUP["uuid"], "raftreg image history": BACKUP["uuid"], "raftreg image distribution": "",
    "raftreg image lost": "", "raftreg block list": "", "raftreg project list": "", "raftreg project usage": "",
    "raftreg project show": PROJECT, "raftreg metadef list": "", "raftreg metadef show": NAMESPACE,
    "raftreg zone list": "", "raftreg zone show": ZONES[0], "raftreg session list": "", "raftreg session show": SESSION,
    "raftreg change tail": f"--after $cursor --count {PAGE}", "raftreg rule list": "", "raftreg rule missing": RULE,
    "raftreg rule cost": "", "raftreg server list": "", "raftreg server show": SERVER_NAME, "raftreg level show": "",
    "raftreg backup verify": Untimed("it reads a file, and no server"),
    "raftreg console": Untimed("it is a server, which passes requests on to the registry's routes"),
    "raftreg config check": _LOCAL, "raftreg config keys": _LOCAL, "raftreg completion": _LOCAL,
    "raftreg version": _LOCAL,
    "zonegw status": "", "zonegw parked list": "", "zonegw quarantine list": "", "zonegw queue list": "",
    "zonegw queue stats": "", "zonegw id status": "", "zonegw cache list": "", "zonegw data verify": "",
    "zonegw data incomplete": "", "zonegw data orphan list": "", "zonegw data deleted list": "",
    "zonegw parked show": _EMPTY_QUEUE, "zonegw queue show": _EMPTY_QUEUE,
    "zonegw peer list": Untimed("it needs a group"), "zonegw server points": Untimed("it needs Keystone and Nova"),
    "zonegw glance verify": Untimed("it needs Glance"),
    "zonegw config check": _LOCAL, "zonegw config keys": _LOCAL, "zonegw token list": _LOCAL,
    "zonegw completion": _LOCAL, "zonegw version": _LOCAL,
}  # fmt: skip
"""The arguments of each command that only reads."""
ALSO_READING: dict[str, str | Untimed] = {
    "raftreg rule set": "tagged --tag stable --copies 2 --dry-run",
    "raftreg zone retire": f"{ZONES[0]} --new-home {ZONES[1]} --dry-run",
    "raftreg backup create": "$directory/backup",
    "zonegw queue export": "$directory/export --all",
}
"""Dry runs, and commands that write only a file of their own."""
# The command has worked, and found something that needs attention, such as zones without a gateway.
_FOUND_SOMETHING = 5


def _run(rig: Rig, name: str, arguments: str) -> float:
    """Run a command, and return its own CPU seconds. Raises ProcessError."""
    program, *words = name.split()
    wiring = rig.cluster.wiring
    config = wiring.peer_dir(rig.cluster.peers[0]) if name == "raftreg backup create" else wiring.registry
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    with tempfile.TemporaryDirectory(prefix="bench-") as directory:
        words += shlex.split(Template(arguments).substitute(rig.values(), directory=directory))
        words += ["--config", str(config if program == PROGRAM else wiring.gateway_dir(GATEWAY) / "zonegw.toml")]
        try:
            done = subprocess.run(
                python_command(f"{program}.cli.main", *words), cwd=ROOT, stdin=subprocess.DEVNULL,
                capture_output=True, text=True, timeout=timing.ANSWER_MAX_S, check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired as error:
            raise ProcessError(str(error)) from None
    if done.returncode not in (0, _FOUND_SOMETHING):
        raise ProcessError(f"exit status {done.returncode}: {done.stderr.strip()}")
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


async def time_command(rigs: Sequence[Rig], name: str, arguments: str) -> Timing:
    """Run a command once at each rig. The row's note has the command's own CPU time, which includes its imports."""
    own_s = []

    async def measure() -> list[tuple[float, float]]:
        results = []
        for rig in rigs:
            await rig.settle()
            async with timing.watched(rig, name.split()[0]) as waits:
                before_s = rig.cpu_s()
                own_s.append(await asyncio.to_thread(_run, rig, name, arguments))
                cpu_s = rig.cpu_s() - before_s
            results.append((cpu_s, timing.longest_s(waits)))
        return results

    options = " ".join(word for word in arguments.split() if word.startswith("--"))
    row = await timing.row(rigs, f"{name} {options}".strip(), "", measure)
    return replace(row, note=f"itself {' and '.join(f'{seconds:.1f}' for seconds in own_s)} s" if own_s else "")
