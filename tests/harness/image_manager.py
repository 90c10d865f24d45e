"""The unmodified openstack-image-manager, behind a relay that pauses it after each write to the Images API."""

import contextlib
import json
import time
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from subprocess import DEVNULL, Popen
from typing import NamedTuple

from chaos.cluster.ports import HOST
from ops.cloud import machine
from ops.dev import setup

DELETE = "--delete --yes-i-really-know-what-i-do"
# Only what the manager's schema requires.
DEFINITION = """
images:
  - name: {name}
    enable: true
    format: {disk_format}
    login: debian
    min_ram: 0
    status: active
    visibility: public
    multi: true
    tags: []
    meta:
      architecture: x86_64
      hw_disk_bus: virtio
      hypervisor_type: qemu
      os_distro: debian
      os_purpose: generic
      provided_until: none
      replace_frequency: monthly
      uuid_validity: none
    versions:
      - version: "{version}"
        url: {url}
"""


class Write(NamedTuple):
    method: str
    path: str
    body: bytes

    @property
    def is_rename(self):
        return self.method == "PATCH" and any(change["path"] == "/name" for change in json.loads(self.body))


class _Relay(BaseHTTPRequestHandler):
    """Forwards each request to the gateway, and records the writes."""

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with contextlib.closing(HTTPConnection(self.server.upstream, timeout=machine.WAIT_MAX_S)) as gateway:
            gateway.request(self.command, self.path, body or None, self.headers)
            response = gateway.getresponse()
            self.send_response_only(response.status)
            for name, value in response.getheaders():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(response.read())
        if self.command != "GET":
            self.server.writes.append(Write(self.command, self.path, body))

    do_POST = do_PUT = do_PATCH = do_DELETE = do_GET


def comparable(images):
    """Return the images without the properties that differ between zones."""
    return [{key: value for key, value in image.items() if not key.startswith("os_glance_")} for image in images]


def writes(directory, cloud, images_url, definition, options=""):
    """Run the manager with this entry of clouds.yaml, and yield each write. Its next request waits for the caller."""
    clouds, images, log = (directory / f"manager-{name}" for name in ("clouds.yaml", "images.yml", "log"))
    images.write_text(definition)
    command = [setup.IMAGE_MANAGER.command("openstack-image-manager"), "--images", images, "--latest", *options.split()]
    env = machine.variables() | {"OS_CLIENT_CONFIG_FILE": str(clouds), "XDG_CACHE_HOME": str(directory / "cache")}
    with HTTPServer((HOST, 0), _Relay) as relay, log.open("w") as output:
        relay.upstream = images_url.removeprefix("http://")
        relay.writes = []
        relay.timeout = 0.1
        relayed = cloud | {"image_endpoint_override": f"http://{HOST}:{relay.server_port}"}
        clouds.write_text(json.dumps({"clouds": {"openstack": relayed}}))
        with Popen(command, env=env, stdin=DEVNULL, stdout=output, stderr=output) as manager:
            try:
                resumed = time.monotonic()
                while manager.poll() is None and time.monotonic() < resumed + machine.WAIT_MAX_S:
                    relay.handle_request()
                    if relay.writes:
                        yield relay.writes.pop()
                        resumed = time.monotonic()
            finally:
                manager.kill()
    assert manager.returncode == 0, log.read_text()
