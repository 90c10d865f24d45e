"""A real RabbitMQ with its own epmd on loopback, and a listener of oslo.messaging."""

import contextlib
import json
import os
import socket

from chaos.cluster.ports import Reservation
from chaos.cluster.processes import Process, wait_until
from ops.dev import deps, setup
from tests.harness.private_ca import certified

START_S = 170
LOGIN, VHOST = "images:p%40ss%2C%25", "%2Fcloud"
_LISTENER = """
import json, sys
import oslo_messaging
from oslo_config import cfg

class Endpoint:
    def info(self, context, publisher, event, payload, metadata, priority="info"):
        heard = dict(metadata, publisher=publisher, event=event, payload=payload, priority=priority)
        with open(sys.argv[2], "a") as file:
            print(json.dumps(heard), file=file)

    def error(self, *message):
        self.info(*message, priority="error")

cfg.CONF([], default_config_files=[], default_config_dirs=[])
transport = oslo_messaging.get_notification_transport(cfg.CONF, sys.argv[1])
targets = [oslo_messaging.Target(exchange="glance", topic="notifications")]
server = oslo_messaging.get_notification_listener(transport, targets, [Endpoint()], executor="threading")
server.start(override_pool_size=1)
server.wait()
"""


class RabbitMq:
    def __init__(self, directory, stack):
        self._ports = [Reservation() for _ in range(4)]
        for port in self._ports:
            stack.callback(port.release)
        self.port, self.tls_port, epmd_port, peer_port = (one.port for one in self._ports)
        _, self.ca_file = certified(directory)
        self._heard = directory / "heard"
        self._heard.touch()
        # It would ask the name server about the machine's addresses.
        (directory / "inetrc").write_text(
            f'{{lookup, [file]}}.\n{{host, {{127,0,0,1}}, ["localhost", "{socket.gethostname()}"]}}.\n'
        )
        (directory / "plugins").write_text("[].")
        (directory / "rabbitmq.config").write_text(f"""[{{rabbit, [
            {{tcp_listeners, [{{"127.0.0.1", {self.port}}}]}}, {{ssl_listeners, [{{"127.0.0.1", {self.tls_port}}}]}},
            {{ssl_options, [{{certfile, "server.pem"}}, {{keyfile, "server.key"}}]}},
            {{default_user, <<"images">>}}, {{default_pass, <<"p@ss,%">>}}, {{default_vhost, <<"/cloud">>}}
        ]}}].""")
        own = {
            "CONFIG_FILE": directory / "rabbitmq.config", "CONF_ENV_FILE": directory / "none", "LOGS": "-",
            "MNESIA_BASE": directory, "LOG_BASE": directory, "ENABLED_PLUGINS_FILE": directory / "plugins",
            "NODENAME": "rabbit@localhost", "DIST_PORT": peer_port,
            "SERVER_ERL_ARGS": "+S 1 +sbwt none +sbwtdcpu none +sbwtdio none",
        }  # fmt: skip
        env = {f"RABBITMQ_{name}": str(value) for name, value in own.items()} | {
            "PATH": os.environ["PATH"], "HOME": str(directory), "LANG": "C.UTF-8", "ERL_EPMD_PORT": str(epmd_port),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_FLAGS": "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
            "ERL_INETRC": str(directory / "inetrc"),
            "RUNNING_UNDER_SYSTEMD": "true",  # the script becomes the server, and keeps its process ID
        }  # fmt: skip
        commands = {
            "epmd": ["epmd"], "rabbitmq": [deps.rabbitmq_server()],
            "listener": [setup.GLANCE.command("python"), "-c", _LISTENER, self.url(), self._heard],
        }  # fmt: skip
        self.epmd, self.server, self.listener = processes = [
            Process(name, command, log=directory / f"{name}.log", env=env, cwd=directory)
            for name, command in commands.items()
        ]
        for process in processes:
            stack.callback(process.kill)
        _start(self.epmd, epmd_port)
        self.start()

    def start(self):
        """Start the server and the listener."""
        _start(self.server, self.port, self.tls_port)
        self.listener.start()

    def kill(self):
        self.listener.kill()
        self.server.kill()

    def url(self, *ports):
        return f"rabbit://{','.join(f'{LOGIN}@127.0.0.1:{port}' for port in ports or [self.port])}/{VHOST}"

    def heard(self, publisher):
        assert self.listener.running, self.listener.ending()
        return [
            one for one in map(json.loads, self._heard.read_text().split("\n")[:-1]) if one["publisher"] == publisher
        ]


def _start(process, *ports):
    def listens(port):
        assert process.running, process.ending()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    process.start()
    assert wait_until(lambda: all(map(listens, ports)), START_S, 0.1), process.ending()


@contextlib.contextmanager
def rabbitmq(directory):
    with contextlib.ExitStack() as stack:
        yield RabbitMq(directory, stack)
