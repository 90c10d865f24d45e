"""Hands the cloud to the user: shows what to try, and takes commands that partition, heal and destroy a zone."""

from __future__ import annotations

import shlex
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from ops.cloud.cloud import HOME, OTHER, Cloud
from ops.cloud.story import SERVER
from ops.cloud.user import FLAVOR
from ops.dev import setup

_TO_TRY = """
The cloud keeps running. In another terminal, as root:

  export OS_CLIENT_CONFIG_FILE={clouds_yaml} PATH={clients}:$PATH
  openstack --os-cloud {home}-alice console log show --lines 3 {server}
  openstack --os-cloud {home}-alice server backup create --type daily --rotate 2 --name tuesday {server}
  openstack --os-cloud {other}-alice image list
  openstack --os-cloud {other}-alice server create --flavor {flavor} --no-network --image tuesday {server}
  {raftreg} rule list --config {registry}
  {raftreg} server list --max-age 1d --config {registry}
  {zonegw} server backup --os-cloud {home}-admin
  {zonegw} server restore --os-cloud {other}-admin --from {home} --create-networks --dry-run

To follow docs/guide/demo.md and the rest of the manual, also set these. `zonegw status` then shows {other}.

  export PATH=$PATH:{programs} RAFTREG_CONFIG={registry} ZONEGW_CONFIG={gateway}

The administrators are {home}-admin and {other}-admin. Logs are in {logs}.
"""
_COMMANDS = f"""Type here:

  cut     partitions {HOME} from the registry and from {OTHER}
  heal    ends the partition
  burn    destroys {HOME} permanently
  stop    stops the cloud, as Ctrl-C does
"""


def serve(cloud: Cloud) -> None:
    """Print what to try, and run the user's commands until `stop`. After the end of input, wait for a signal."""
    paths = {
        "clouds_yaml": cloud.clouds_yaml, "clients": setup.CLIENTS.python.parent, "logs": cloud.logs,
        "raftreg": Path(sys.executable).with_name("raftreg"), "registry": cloud.cluster.wiring.registry,
        "zonegw": Path(sys.executable).with_name("zonegw"), "programs": Path(sys.executable).parent,
        "gateway": cloud.cluster.wiring.gateway_dir(cloud.gateways(OTHER)[0]) / "zonegw.toml",
    }  # fmt: skip
    quoted = {name: shlex.quote(str(path)) for name, path in paths.items()}
    print(
        _TO_TRY.format(home=HOME, other=OTHER, server=SERVER, flavor=FLAVOR, **quoted), _COMMANDS, sep="\n", flush=True
    )
    actions: dict[str, tuple[Callable[[], None], str]] = {
        "cut": (partial(cloud.cut, HOME), f"{HOME} is partitioned."),
        "heal": (cloud.heal, "The links are healed."),
        "burn": (partial(cloud.destroy, HOME), f"{HOME} is destroyed."),
    }
    for command in (line.strip().lower() for line in sys.stdin):
        if command == "stop":
            return
        if command in actions:
            action, confirmation = actions[command]
            action()
            print(confirmation, flush=True)
        else:
            print(_COMMANDS, flush=True)
    signal.pause()
