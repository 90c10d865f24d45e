"""A real RabbitMQ with TLS, and a listener of oslo.messaging."""

import contextlib
import json

from chaos.cluster.ports import Reservation
from chaos.cluster.processes import Process
from ops.dev import rabbitmq as broker
from ops.dev import setup
from tests.harness.private_ca import certified

LOGIN = "images:p%40ss%2C%25"
VHOST = "%2Fcloud"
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


def _start(server, *ports):
    if not server.running:
        server.start()
    for port in ports:
        server.wait_listening(f"127.0.0.1:{port}", broker.START_S)


class RabbitMq:
    """A running RabbitMQ, and a listener that records the notifications on Glance's exchange."""

    def __init__(self, directory, stack):
        stack.callback((tls := Reservation()).release)
        _, self.ca_file = certified(directory)
        self._heard = directory / "heard"
        self._heard.touch()
        settings = f"""{{ssl_listeners, [{{"127.0.0.1", {tls.port}}}]}},
            {{ssl_options, [{{certfile, "server.pem"}}, {{keyfile, "server.key"}}]}},
            {{default_user, <<"images">>}}, {{default_pass, <<"p@ss,%">>}}, {{default_vhost, <<"/cloud">>}}"""
        self._broker = broker.RabbitMq(directory, stack, settings)
        self.server = self._broker.server
        self.port = self._broker.port
        self.tls_port = tls.port
        command = [setup.GLANCE.command("python"), "-c", _LISTENER, self.url(), self._heard]
        self.listener = Process("listener", command, log=directory / "listener.log", cwd=directory)
        stack.callback(self.listener.kill)
        self._broker.start()
        self.start()

    def start(self):
        """Start the server and the listener."""
        _start(self.server, self.port, self.tls_port)
        self.listener.start()

    def kill(self):
        self.listener.kill()
        self.server.kill()

    def url(self, *ports):
        """Return a transport URL with these ports, by default the port without TLS."""
        return f"rabbit://{','.join(f'{LOGIN}@127.0.0.1:{port}' for port in ports or [self.port])}/{VHOST}"

    def heard(self, publisher):
        """Return the notifications that the listener has received from this publisher."""
        assert self.listener.running, self.listener.ending()
        return [
            message
            for message in map(json.loads, self._heard.read_text().split("\n")[:-1])
            if message["publisher"] == publisher
        ]


@contextlib.contextmanager
def rabbitmq(directory):
    with contextlib.ExitStack() as stack:
        yield RabbitMq(directory, stack)


def table(directory, url, more=""):
    """Return the TOML table that makes a gateway send its notifications to `url`."""
    (directory / "url").write_text(url)
    return f'[notifications]\ntransport_url_file = "{directory}/url"\n{more}\n'
