"""The container image in real runtimes: the Helm chart under a kubelet, and the Compose file under Podman."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Sequence

from chaos.checkout import ROOT, RUN_DIR
from chaos.cluster.processes import ProcessError
from ops.package.release import Skipped
from ops.soak.containers import admission, builds, compose, earlier, guide, node
from ops.soak.containers.node import Shell
from ops.soak.outcome import Outcome

DIRECTORY = RUN_DIR / "soak" / "containers"
# They mostly wait for pods, so they run at the same time.
SEQUENCES: dict[str, Sequence[Callable[[Shell], None]]] = {
    "guide": guide.STEPS,
    "earlier": earlier.STEPS,
    "admission": [admission.admit_all_objects],
    "compose": [compose.follow_header],
}
# A line for each change of a pod, with the exit status of its container and the reason for it.
_WATCH = """kubectl get pods --all-namespaces --watch --selector statefulset.kubernetes.io/pod-name \\
    -o jsonpath='{.metadata.namespace}/{.metadata.name} {..state.terminated.exitCode} '\\
'{..state.terminated.reason}{"\\n"}' &>/var/log/exits.log &"""
# SIGTERM ends a pod that sleeps or starts with 143. A gateway's check ends with 2: for the mistyped store, and at the
# first start with this chart, while a restarting peer is not in DNS. A pod that is deleted before its container exists
# has an unknown status.
_EXPECTED_EXIT = re.compile(r"( 0| 143|ams/ams-gateway-2 2|earlier/ams-gateway-. 2) \w+$| ContainerStatusUnknown$")


async def run(only: Sequence[str] = ()) -> Outcome:
    """Run all sequences, or those in `only`."""
    try:
        node.check_possible()
    except Skipped as reason:
        return Outcome("containers", skipped=str(reason))
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    DIRECTORY.mkdir(parents=True)
    outcome = Outcome("containers", {"transcripts": str(DIRECTORY.relative_to(ROOT))})
    chosen = {name: SEQUENCES[name] for name in only or SEQUENCES}
    with node.started(DIRECTORY) as shell:
        builds.build_bases(shell)
        kubernetes = (node.SCRIPTS / "kubernetes.sh").read_text() + _WATCH
        needed = [builds.build_current, builds.build_earlier] if "earlier" in chosen else [builds.build_current]
        building = (asyncio.to_thread(build, shell) for build in needed)
        await asyncio.gather(*building, asyncio.to_thread(shell.sh, kubernetes))
        await asyncio.gather(
            *(asyncio.to_thread(_follow, shell.open_another(name), steps, outcome) for name, steps in chosen.items())
        )
        exits = {*shell.sh("sed -n '/ [0-9]/p' /var/log/exits.log").splitlines()}  # compose alone starts no pod
        failed = sorted(line for line in exits if not _EXPECTED_EXIT.search(line))
        outcome.require(not failed, f"containers have failed or were killed: {', '.join(failed)}")
        outcome.figures["uploads"] = len([*shell.root.glob("*/uploads/*")])
    return outcome


def _follow(shell: Shell, steps: Sequence[Callable[[Shell], None]], outcome: Outcome) -> None:
    for step in steps:
        began = time.monotonic()
        try:
            step(shell)
        except (ProcessError, subprocess.TimeoutExpired) as error:
            outcome.problems.append(f"{shell.home}, {step.__name__}: {error}")
            shell.attempt("kubectl get pods,events --all-namespaces")
            return
        outcome.figures[f"{step.__name__}_s"] = round(time.monotonic() - began)
