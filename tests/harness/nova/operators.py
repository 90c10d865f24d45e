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
    def __init__(self, cloud, zone):
        super().__init__(cloud, zone, ADMIN)
        self.keystone = cloud.identity.keystones[zone]

    def outcomes(self, line, status=0):
        """The command's line for each server, by name."""
        servers = json.loads(self.zonegw_server(f"{line} --json", status))["servers"]
        assert len({one["name"] for one in servers}) == len(servers)
        return {one["name"]: one for one in servers}

    def results(self, line, status=0):
        return {name: one["result"] for name, one in self.outcomes(line, status).items()}

    def project(self, user):
        return self.cloud.identity.project_id(self.zone, PROJECTS[user])

    def add_flavor(self, name, ram, *users):
        """With `users`, only their projects may use it."""
        flavor = {"name": name, "vcpus": 1, "ram": ram, "disk": 1, "os-flavor-access:is_public": not users}
        made = self.ask(f"{self.nova.url}/flavors", {"flavor": flavor})["flavor"]["id"]
        for user in users:
            self.ask(f"{self.nova.url}/flavors/{made}/action", {"addTenantAccess": {"tenant": self.project(user)}})

    def set_quota(self, user, instances):
        quotas = {"instances": instances, "cores": -1, "ram": -1}
        self.ask(f"{self.nova.url}/os-quota-sets/{self.project(user)}", {"quota_set": quotas}, "PUT")

    def all_servers(self):
        return self.ask(f"{self.nova.url}/servers/detail{ALL}")["servers"]

    def all_backups(self):
        """In any status."""
        url, found, path = self.cloud.cluster.zones[self.zone].url, [], "/v2/images?image_type=backup&limit=500"
        while path:
            page = self.ask(url + path)
            found += page["images"]
            path = page.get("next")
        return found

    def wait_safe(self, count):
        """Wait until the newest backups of so many servers have their copies, and this zone knows that."""

        def is_so():
            found = self.all_backups()
            return len({one["instance_uuid"] for one in found}) >= count and all(
                "," in one.get("stores", "") for one in found
            )

        until(f"copies of the backups of {count} servers", is_so)


def request(user, flavor=FLAVOR, **fields):
    """A request for a server, without its name."""
    (found,) = (one["id"] for one in user.ask(f"{user.nova.url}/flavors")["flavors"] if one["name"] == flavor)
    server = {"imageRef": user.image(IMAGE)["id"], "flavorRef": found, "networks": "none"} | fields
    if (disks := fields.get("block_device_mapping_v2")) and all(disk.get("boot_index") != 0 for disk in disks):
        root = {"uuid": server["imageRef"], "source_type": "image", "destination_type": "local", "boot_index": 0}
        server["block_device_mapping_v2"] = [root, *disks]
    return server


def create(user, name, **fields):
    """Ask for a server, and return its ID."""
    return user.ask(f"{user.nova.url}/servers", {"server": request(user, name=name, **fields)})["server"]["id"]


def settled(user, server_id, status="ACTIVE"):
    def look():
        server = user.ask(f"{user.nova.url}/servers/{server_id}")["server"]
        assert server["status"] != "ERROR", server.get("fault")
        return server if server["status"] == status and not server["OS-EXT-STS:task_state"] else None

    return until(f"server {server_id} to be {status}", look)


def act(user, server_id, action):
    return user.ask(f"{user.nova.url}/servers/{server_id}/action", action)


def stop(user, server_id):
    act(user, server_id, {"os-stop": None})
    settled(user, server_id, "SHUTOFF")


def start(user, server_id):
    act(user, server_id, {"os-start": None})
    settled(user, server_id)


def delete(user, server_id):
    user.ask(f"{user.nova.url}/servers/{server_id}", method="DELETE")
    until("the delete", lambda: server_id not in str(user.ask(f"{user.nova.url}/servers{ALL * (user.name == ADMIN)}")))


def delete_all_servers(operator):
    for server in operator.all_servers():
        operator.ask(f"{operator.nova.url}/servers/{server['id']}", method="DELETE")
    until("the deletes", lambda: not operator.ask(f"{operator.nova.url}/servers{ALL}&limit=1")["servers"])


def run_watched(operator, line, kill_at=0):
    """None if the command was killed; else it has succeeded, and these are its figures."""
    command = python_command("tests.harness.nova.watched", kill_at, *operator.server_command(line)[3:])
    env = machine.variables() | operator.variables()
    done = subprocess.run(command, env=env, cwd=ROOT, input="", capture_output=True, text=True)
    assert done.returncode in (0, -signal.SIGKILL), done.stdout + done.stderr
    return None if done.returncode else json.loads(done.stderr.splitlines()[-1])


def wait_for_idle_servers(operator):
    """The servers, once Nova has finished with them."""
    until("Nova", lambda: not any(one[TASK] or one["status"] == "BUILD" for one in operator.all_servers()))
    return operator.all_servers()


def edit(user, image, **properties):
    patch = [{"op": "add", "path": f"/{name}", "value": value} for name, value in properties.items()]
    user.ask(f"{user.cloud.cluster.zones[user.zone].url}/v2/images/{image}", patch, "PATCH")


def console(user, server_id):
    request = {"os-getConsoleOutput": {"length": 3}}
    return until("a line on the console", lambda: guest.last_report(act(user, server_id, request)["output"]))
