"""A user of one zone. It acts with the unmodified `openstack` command, and polls with plain HTTP, which costs less."""

from __future__ import annotations

import json
import shlex
import subprocess
from collections.abc import Callable
from typing import Any, TypeVar
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from chaos.checkout import ROOT
from chaos.cluster.processes import ProcessError, python_command, wait_until
from ops.cloud import guest, machine
from ops.cloud.cloud import Cloud
from ops.cloud.identity import PROJECTS
from ops.dev import setup
from ops.dev.keystone import PASSWORD

FLAVOR = "tiny"
TASK = "OS-EXT-STS:task_state"
Document = dict[str, Any]
T = TypeVar("T")


class CloudError(Exception):
    """The cloud did not do what it should. The message has the observation."""


def check(holds: object, otherwise: str) -> None:
    """Raise CloudError with the message `otherwise`, unless `holds`."""
    if not holds:
        raise CloudError(otherwise)


def until(what: str, poll: Callable[[], T | None]) -> T:
    """Call `poll` until its result is true, and return that result. Raises CloudError, naming `what`, on a timeout."""
    found: list[T] = []

    def is_found() -> bool:
        found.extend(filter(None, [poll()]))
        return bool(found)

    if not wait_until(is_found, machine.WAIT_MAX_S, machine.POLL_S):
        raise CloudError(f"waited {machine.WAIT_MAX_S:.0f} s for {what}")
    return found[0]


class User:
    """A tenant or administrator in one zone. Servers and images are given by their names. `say` gets each command."""

    def __init__(self, cloud: Cloud, zone: str, name: str = "alice", say: Callable[[str], None] = print) -> None:
        self.cloud = cloud
        self.zone = zone
        self.name = name
        self._say = say
        self.nova = cloud.novas[zone]
        self._images = f"{cloud.cluster.zones[zone].url}/v2/images"
        self._token = ""

    def openstack(self, line: str) -> str:
        """Run a command, which logs in anew, and return its output. Raises ProcessError."""
        words = ["--os-cloud", f"{self.zone}-{self.name}", *shlex.split(line)]
        self._say(f"  $ openstack {shlex.join(words)}")
        return machine.run(setup.CLIENTS.command("openstack"), *words, env=self.variables())

    def variables(self) -> dict[str, str]:
        """Return the environment in which a client finds the cloud."""
        return {"OS_CLIENT_CONFIG_FILE": str(self.cloud.clouds_yaml), "XDG_CACHE_HOME": str(self.cloud.base / "cache")}

    def server_command(self, line: str) -> list[str]:
        """Return the command line of `zonegw server LINE` with this user's login."""
        return python_command("zonegw.cli.main", "server", *shlex.split(line), "--os-cloud", f"{self.zone}-{self.name}")

    def zonegw_server(self, line: str, status: int | None = 0) -> str:
        """Run `zonegw server LINE`, which must end with `status`, if any. Return its output, or else its errors."""
        self._say(f"  $ zonegw server {line} --os-cloud {self.zone}-{self.name}")
        env = machine.variables() | self.variables()
        done = subprocess.run(self.server_command(line), env=env, cwd=ROOT, input="", capture_output=True, text=True)
        check(
            status in (None, done.returncode),
            f"`zonegw server {line}` ended with {done.returncode}: {done.stdout}{done.stderr}",
        )
        return done.stdout or done.stderr

    def refusal(self, line: str) -> str:
        """Run a command that must fail, and return its message. Raises CloudError."""
        try:
            self.openstack(line)
        except ProcessError as error:
            return str(error)
        raise CloudError(f"`openstack {line}` has succeeded")

    def log_in(self) -> None:
        """Get a new token for `ask`. This also works during a partition."""
        self._token, _ = self.cloud.identity.keystones[self.zone].log_in(
            self.name, PASSWORD, PROJECTS.get(self.name, self.name)
        )

    def ask(self, url: str, body: Document | None = None, method: str | None = None) -> Any:
        """Send a request, by default GET or with a body POST, and return the response's JSON. Raises OSError.

        An expired token is renewed.
        """
        if self._token:
            try:
                return self._send(url, body, method)
            except HTTPError as error:
                if error.code != 401:
                    raise
        self.log_in()
        return self._send(url, body, method)

    def _send(self, url: str, body: Document | None, method: str | None) -> Any:
        versions = "compute 2.96, placement 1.39, volume 3.70"
        kind = "application/openstack-images-v2.1-json-patch" if method == "PATCH" else "application/json"
        headers = {"X-Auth-Token": self._token, "Content-Type": kind, "OpenStack-API-Version": versions}
        request = Request(url, None if body is None else json.dumps(body).encode(), headers, method=method)
        with urlopen(request, timeout=machine.WAIT_MAX_S) as response:
            return json.loads(response.read() or "null")

    def neutron(self, path: str, body: Document | None = None, method: str | None = None) -> Any:
        return self.ask(f"{self.cloud.neutrons[self.zone].url}/v2.0/{path}", body, method)

    def cinder(self, path: str, body: Document | None = None, method: str | None = None) -> Any:
        return self.ask(f"{self.cloud.cinders[self.zone].url}/{path}", body, method)

    def add(self, kind: str, **fields: object) -> str:
        """Create an object in Neutron, such as a `security_group`, and return its ID."""
        path = f"{kind}s".replace("_", "-").replace("policys", "policies")
        return str(self.neutron(path, {kind: fields})[kind]["id"])

    def add_volume(self, image: str | None = None, **fields: object) -> str:
        """Create a volume, empty or from an image, and return its ID once it is available."""
        fields = {"size": 1, "imageRef": image and self.image(image)["id"]} | fields
        volume = self.cinder("volumes", {"volume": fields})["volume"]["id"]

        def is_available() -> bool:
            status: str = self.cinder(f"volumes/{volume}")["volume"]["status"]
            check(status != "error", f"Cinder could not create a volume from {image}")
            return status == "available"

        until(f"a volume from {image}", is_available)
        return str(volume)

    def image(self, name: str) -> Document:
        """Return the newest image of this name; empty if there is none."""
        found = self.ask(f"{self._images}?name={name}")["images"]
        return found[0] if found else {}

    def finds(self, uuid: str) -> bool:
        """Return whether the zone shows the image by its UUID."""
        try:
            return bool(self.ask(f"{self._images}/{uuid}"))
        except HTTPError as error:
            if error.code != 404:
                raise
            return False

    def wait_for_copy(self, name: str) -> None:
        """Wait until a store of this zone has the image's data."""
        until(f"a copy of {name} in {self.zone}", lambda: self.zone in self.image(name).get("stores", ""))

    def wait_reported(self, server: str, state: str, newest: str) -> Document:
        """Wait until the registry reports the server in this state and with this newest backup. Return its row."""
        server_id = self.server(server)["id"]

        def poll() -> Document | None:
            found = self.cloud.reported(server_id)
            return found if found.get("state") == state and (found["newest"] or {}).get("name") == newest else None

        return until(f"{server} to be {state} with {newest}", poll)

    def check_whole(self, name: str) -> int:
        """Download and verify a guest's qcow2 image, and return its size. Raises CloudError or ProcessError."""
        file = self.cloud.base / "downloaded"
        url = f"{self._images}/{self.image(name)['id']}/file"
        with urlopen(Request(url, headers={"X-Auth-Token": self._token}), timeout=machine.WAIT_MAX_S) as response:
            size = file.write_bytes(response.read())
        machine.run("qemu-img", "check", "-f", "qcow2", file)
        check(guest.has_filling(file), f"the image {name} lacks data of the guest's disk")
        return size

    def server(self, name: str) -> Document:
        servers: list[Document] = self.ask(f"{self.nova.url}/servers/detail?name=%5E{name}$")["servers"]
        return servers[0]

    def settled(self, name: str, status: str = "ACTIVE") -> Document:
        """Wait until Nova has no task for the server, and return the server. Raises CloudError unless it has `status`.

        Nova's task for a backup lasts beyond the upload, because it then rotates the older backups.
        """

        def poll() -> Document | None:
            server = self.server(name)
            # Between its steps, a build or a shelve has no task.
            return None if server[TASK] or server["status"] in ("BUILD", "SHELVED") else server

        server = until(f"Nova to finish with {name}", poll)
        fault = server.get("fault", {}).get("message", "")
        check(server["status"] == status, f"{name} is {server['status']}, not {status}. {fault}")
        return server

    def report(self, name: str, status: str = "ACTIVE") -> guest.Report:
        """Wait until Nova has finished with the server, and return the last line on the guest's console."""
        url = f"{self.nova.url}/servers/{self.settled(name, status)['id']}/action"
        request = {"os-getConsoleOutput": {"length": 3}}
        return until(f"a line on the console of {name}", lambda: guest.last_report(self.ask(url, request)["output"]))

    def boot(self, name: str, image: str, options: str = "--no-network") -> guest.Report:
        """Create a server, and wait until its guest runs."""
        self.openstack(f"server create --flavor {FLAVOR} {options} --image {image} {name}")
        return self.report(name)

    def begin_backup(self, server: str, name: str, rotate: int = 2) -> None:
        self.openstack(f"server backup create --type daily --rotate {rotate} --name {name} {server}")

    def finish_backup(self, server: str, name: str) -> Document:
        """Wait for the end of a backup, and return its image. Raises CloudError unless that is active."""
        self.settled(server)
        image = self.image(name)
        check(image.get("status") == "active", f"the backup {name} is {image.get('status', 'missing')}")
        return image

    def back_up(self, server: str, name: str, rotate: int = 2) -> Document:
        self.begin_backup(server, name, rotate)
        return self.finish_backup(server, name)

    def backups(self, server: str) -> list[str]:
        """Return the names of the server's backups, the oldest first."""
        query = f"image_type=backup&instance_uuid={self.server(server)['id']}&sort=created_at:asc"
        return [image["name"] for image in self.ask(f"{self._images}?{query}")["images"]]
