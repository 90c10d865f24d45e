"""The control plane of OVN for one zone. It has no switch, so `ovn-trace` computes what would happen to a packet."""

from __future__ import annotations

import re
from contextlib import ExitStack
from pathlib import Path

from chaos.cluster.ports import HOST
from chaos.cluster.processes import Process, ProcessError
from ops.cloud import machine
from ops.dev import deps


class Ovn:
    """A server with the northbound and southbound databases, and `ovn-northd`. The processes end with `stack`.

    The path of `directory` must be short, because it holds their sockets.
    """

    def __init__(self, zone: str, directory: Path, logs: Path, stack: ExitStack) -> None:
        directory.mkdir()
        self._host = f"{zone}-host"
        self._socket = directory / "db.sock"
        self._files = [directory / "ovn-nb.db", directory / "ovn-sb.db"]
        self.remote = f"unix:{self._socket}"
        env = machine.variables() | {"OVS_RUNDIR": str(directory), "OVN_RUNDIR": str(directory)}
        server = ["ovsdb-server", f"--remote=punix:{self._socket}", *map(str, self._files)]
        northd = [str(deps.OVN_NORTHD), f"--ovnnb-db={self.remote}", f"--ovnsb-db={self.remote}"]
        self._server = Process(f"{zone}-ovsdb", server, log=logs / f"{zone}-ovsdb.log", env=env)
        self._northd = Process(f"{zone}-northd", northd, log=logs / f"{zone}-northd.log", env=env)
        self.processes = (self._server, self._northd)
        stack.callback(self.kill)

    def start(self) -> None:
        """Create the databases, start the processes, and register the compute host. Raises ProcessError."""
        for file in self._files:
            machine.run("ovsdb-tool", "create", file, deps.OVN_DIR / f"usr/share/ovn/{file.stem}.ovsschema")
        self._server.start()
        self._server.wait_for(self._socket.exists, machine.WAIT_MAX_S)
        self._run("ovn-nbctl", "init")
        self._register_host()
        self._northd.start()

    def kill(self) -> None:
        for process in self.processes:
            process.kill()

    def trace(self, network_id: str, packet: str, state: str = "new") -> list[str]:
        """Return the IDs of the ports to which OVN's current flows deliver a packet. Raises ProcessError.

        `packet` is an expression in the syntax of `ovn-trace`. `state` is the assumed result of connection tracking.
        """
        self._run("ovn-nbctl", "--wait=sb", "sync")
        # The firewalls of the sender and of the receiver each look up the connection.
        options = "--minimal", "--no-friendly-names", f"--ct={state}", f"--ct={state}"
        output = self._run("ovn-trace", *options, f"neutron-{network_id}", packet)
        if not output.startswith("#"):  # it exits with 0 even if it can't parse the packet
            raise ProcessError(f"ovn-trace could not trace `{packet}`: {output}")
        return re.findall(r'output\("(.+?)"\)', output)

    def is_virtual(self, port_id: str) -> bool:
        """Return whether OVN treats a port as a virtual IP, which has no interface on a host. Raises ProcessError."""
        return self._run("ovn-nbctl", "lsp-get-type", port_id).strip() == "virtual"

    def _register_host(self) -> None:
        """Add the records that `ovn-controller` would add, without which Neutron binds no port to the host."""
        host = self._host
        commands = (
            f"--id=@encap create Encap type=geneve ip={HOST} chassis_name={host}",
            f"--id=@chassis create Chassis name={host} hostname={host} encaps=@encap",
            # Neutron considers a host alive while its `nb_cfg` does not lag behind that of the northbound database.
            f"create Chassis_Private name={host} chassis=@chassis nb_cfg={2**31}",
        )
        self._run("ovn-sbctl", "--", *" -- ".join(commands).split())

    def _run(self, program: str, *arguments: str) -> str:
        return machine.run(program, f"--db={self.remote}", *arguments)
