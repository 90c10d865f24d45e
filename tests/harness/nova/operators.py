"""What the tests of `zonegw server` do in a cloud."""

import json
import signal
import subprocess

from chaos.checkout import ROOT
from chaos.cluster.processes import python_command
from ops.cloud import guest, machine
from ops.cloud.identity import PROJECTS
from ops.cloud.opening import IMAGE
from ops.cloud.user import FLAVOR, TASK, User, until
from ops.dev.keystone import USER as ADMIN

ALL = "?all_tenants=1"


class Operator(User):
    """The administrator of one zone of a cloud."""

    def __init__(self, cloud, zone):
        super().__init__(cloud, zone, ADMIN)
        self.keystone = cloud.identity.keystones[zone]

    def outcomes(self, line, status=0):
        """Run `zonegw server LINE`, and return its report on each server, by server name."""
        servers = json.loads(self.zonegw_server(f"{line} --json", status))["servers"]
        assert len({server["name"] for server in servers}) == len(servers)
        return {server["name"]: server for server in servers}

    def results(self, line, status=0):
        """Run `zonegw server LINE`, and return the `result` of each server, by server name."""
        return {name: outcome["result"] for name, outcome in self.outcomes(line, status).items()}

    def project(self, user):
        """Return the ID of this user's project."""
        return self.cloud.identity.project_id(self.zone, PROJECTS[user])

    def add_flavor(self, name, ram, *users):
        """Create a flavor. With `users`, it is private to their projects."""
        flavor = {"name": name, "vcpus": 1, "ram": ram, "disk": 1, "os-flavor-access:is_public": not users}
        flavor_id = self.ask(f"{self.nova.url}/flavors", {"flavor": flavor})["flavor"]["id"]
        for user in users:
            self.ask(f"{self.nova.url}/flavors/{flavor_id}/action", {"addTenantAccess": {"tenant": self.project(user)}})

    def set_quota(self, user, instances):
        quotas = {"instances": instances, "cores": -1, "ram": -1}
        self.ask(f"{self.nova.url}/os-quota-sets/{self.project(user)}", {"quota_set": quotas}, "PUT")

    def all_servers(self):
        return self.ask(f"{self.nova.url}/servers/detail{ALL}")["servers"]

    def all_backups(self):
        """Return all backup images that the zone lists, in any status."""
        url = self.cloud.cluster.zones[self.zone].url
        backups = []
        path = "/v2/images?image_type=backup&limit=500"
        while path:
            page = self.ask(url + path)
            backups += page["images"]
            path = page.get("next")
        return backups

    def wait_safe(self, count):
        """Wait until at least `count` servers have backups, and this zone lists each backup in several stores."""

        def are_copied():
            backups = self.all_backups()
            return len({backup["instance_uuid"] for backup in backups}) >= count and all(
                "," in backup.get("stores", "") for backup in backups
            )

        until(f"copies of the backups of {count} servers", are_copied)


def request(user, flavor=FLAVOR, **fields):
    """Return the `server` object of a request to create a server. `fields` add to it, such as its name."""
    (flavor_id,) = (
        offered["id"] for offered in user.ask(f"{user.nova.url}/flavors")["flavors"] if offered["name"] == flavor
    )
    server = {"imageRef": user.image(IMAGE)["id"], "flavorRef": flavor_id, "networks": "none"} | fields
    if (disks := fields.get("block_device_mapping_v2")) and all(disk.get("boot_index") != 0 for disk in disks):
        root = {"uuid": server["imageRef"], "source_type": "image", "destination_type": "local", "boot_index": 0}
        server["block_device_mapping_v2"] = [root, *disks]
    return server


def create(user, name, **fields):
    """Request a new server, and return its ID without waiting for it."""
    return user.ask(f"{user.nova.url}/servers", {"server": request(user, name=name, **fields)})["server"]["id"]


def settled(user, server_id, status="ACTIVE"):
    """Wait until the server has this status and no task, and return it. Fail if its status is ERROR."""

    def poll():
        server = user.ask(f"{user.nova.url}/servers/{server_id}")["server"]
        assert server["status"] != "ERROR", server.get("fault")
        return server if server["status"] == status and not server["OS-EXT-STS:task_state"] else None

    return until(f"server {server_id} to be {status}", poll)


def act(user, server_id, action):
    """Send a server action to Nova, and return the response."""
    return user.ask(f"{user.nova.url}/servers/{server_id}/action", action)


def stop(user, server_id):
    act(user, server_id, {"os-stop": None})
    settled(user, server_id, "SHUTOFF")


def start(user, server_id):
    act(user, server_id, {"os-start": None})
    settled(user, server_id)


def delete(user, server_id):
    """Delete a server, and wait until Nova no longer lists it."""
    user.ask(f"{user.nova.url}/servers/{server_id}", method="DELETE")
    until("the delete", lambda: server_id not in str(user.ask(f"{user.nova.url}/servers{ALL * (user.name == ADMIN)}")))


def delete_all_servers(operator):
    for server in operator.all_servers():
        operator.ask(f"{operator.nova.url}/servers/{server['id']}", method="DELETE")
    until("the deletes", lambda: not operator.ask(f"{operator.nova.url}/servers{ALL}&limit=1")["servers"])


def run_watched(operator, line, kill_at=0):
    """Run `zonegw server LINE` under watched.py, which kills it at the point `kill_at`.

    Return None if it was killed. Otherwise it must succeed; return its number of requests and its peak memory.
    """
    command = python_command("tests.harness.nova.watched", kill_at, *operator.server_command(line)[3:])
    env = machine.variables() | operator.variables()
    done = subprocess.run(command, env=env, cwd=ROOT, input="", capture_output=True, text=True)
    assert done.returncode in (0, -signal.SIGKILL), done.stdout + done.stderr
    return None if done.returncode else json.loads(done.stderr.splitlines()[-1])


def wait_for_idle_servers(operator):
    """Wait until no server is being built or has a task, and return all servers."""
    until("Nova", lambda: not any(server[TASK] or server["status"] == "BUILD" for server in operator.all_servers()))
    return operator.all_servers()


def edit(user, image, **properties):
    """Set properties of the image with this ID."""
    patch = [{"op": "add", "path": f"/{name}", "value": value} for name, value in properties.items()]
    user.ask(f"{user.cloud.cluster.zones[user.zone].url}/v2/images/{image}", patch, "PATCH")


def console(user, server_id):
    """Wait for a report of the guest on the server's console, and return the last report."""
    request = {"os-getConsoleOutput": {"length": 3}}
    return until("a line on the console", lambda: guest.last_report(act(user, server_id, request)["output"]))
