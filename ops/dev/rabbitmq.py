"""A real RabbitMQ with its own epmd on loopback, for tests and `make cloud`."""

from __future__ import annotations

import os
import socket
from contextlib import ExitStack
from pathlib import Path

from chaos.cluster.ports import HOST, Reservation
from chaos.cluster.processes import Process
from ops.dev import deps

# Long enough for a busy machine.
START_S = 170.0


class RabbitMq:
    """A broker in `directory` that ends with `stack`. `settings` are Erlang terms for the application `rabbit`."""

    def __init__(self, directory: Path, stack: ExitStack, settings: str) -> None:
        ports = self._amqp, self._epmd, peers = [Reservation() for _ in range(3)]
        for port in ports:
            stack.callback(port.release)
        self.port = self._amqp.port
        # It would ask the name server about the machine's addresses.
        (directory / "inetrc").write_text(
            f'{{lookup, [file]}}.\n{{host, {{127,0,0,1}}, ["localhost", "{socket.gethostname()}"]}}.\n'
        )
        (directory / "plugins").write_text("[].")
        (directory / "rabbitmq.config").write_text(
            f'[{{rabbit, [{{tcp_listeners, [{{"{HOST}", {self.port}}}]}}, {settings}]}}].'
        )
        own = {
            "CONFIG_FILE": directory / "rabbitmq.config", "CONF_ENV_FILE": directory / "none", "LOGS": "-",
            "MNESIA_BASE": directory, "LOG_BASE": directory, "ENABLED_PLUGINS_FILE": directory / "plugins",
            "NODENAME": "rabbit@localhost", "DIST_PORT": peers.port,
            "SERVER_ERL_ARGS": "+S 1 +sbwt none +sbwtdcpu none +sbwtdio none",
        }  # fmt: skip
        env = {f"RABBITMQ_{name}": str(value) for name, value in own.items()} | {
            "PATH": os.environ["PATH"], "HOME": str(directory), "LANG": "C.UTF-8",
            "ERL_EPMD_PORT": str(self._epmd.port), "ERL_EPMD_ADDRESS": HOST,
            "ERL_FLAGS": "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
            "ERL_INETRC": str(directory / "inetrc"),
            "RUNNING_UNDER_SYSTEMD": "true",  # the script becomes the server, and keeps its process ID
        }  # fmt: skip
        self.epmd, self.server = (
            Process(name, [program], log=directory / f"{name}.log", env=env, cwd=directory)
            for name, program in (("epmd", "epmd"), ("rabbitmq", deps.rabbitmq_server() or "rabbitmq-server"))
        )
        stack.callback(self.epmd.kill)
        stack.callback(self.server.kill)

    def start(self) -> None:
        """Start the broker, or restart it after it has ended, and wait until it listens. Raises ProcessError."""
        for process, port in ((self.epmd, self._epmd), (self.server, self._amqp)):
            if not process.running:
                process.start()
                process.wait_listening(port.address, START_S)
