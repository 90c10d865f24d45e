"""What the tests of rollbacks do as operator and as tenant, and how they tell which state a server has."""

import json
import re
import subprocess
from dataclasses import dataclass
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from chaos.checkout import ROOT
from chaos.cluster.processes import python_command
from ops.cloud import machine
from ops.cloud.user import until
from tests.harness.nova.operators import delete
from tests.harness.nova.stepped import ANNOUNCED
from tests.nova import volumes


class KillError(Exception):
    """Raised by an observer of `stepped`, to kill the command."""


def stepped(user, line, observe=lambda _: None, **variables):
    """Run the operator's command, and call `observe` with each line of its log while the command waits.

    Return the exit status and the server's line of the result; None for both if `observe` has raised KillError.
    """
    words = user.operator.server_command(f"{line} --project {user.project} --json")[3:]
    env = machine.variables() | user.variables() | {name: str(value) for name, value in variables.items()}
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = python_command("tests.harness.nova.stepped", *words)
    with subprocess.Popen(command, env=env, cwd=ROOT, text=True, **streams) as process:
        log = []
        try:
            for text in process.stderr:
                log.append(text)
                if text.startswith(ANNOUNCED):
                    observe(text.removeprefix(ANNOUNCED).strip())
                    print(file=process.stdin, flush=True)
            output = process.stdout.read()
            assert output, "".join(log)
            return process.wait(), json.loads(output)["servers"][0]
        except KillError:
            return None, None
        finally:
            process.kill()


def once_at(text, action):
    """An observer that calls `action` at the first log line with `text`, and keeps the value in its `results`."""

    def observe(line):
        if text in line and not observe.results:
            observe.results.append(action())

    observe.results = []
    return observe


def kill():
    raise KillError


def command_in(text, verb):
    """The last command with this verb that a message names, without its login."""
    return re.findall(rf"zonegw server ({verb} [\w-]+ (?:--at \S+ --point [\w-]+|--point [\w-]+|--cancel))", text)[-1]


def fresh_report(user, name):
    """A line that the guest writes to its console from now on."""
    first = user.report(name)
    return until("a new line on the console", lambda: (report := user.report(name)) != first and report)


@dataclass
class Point:
    """A recovery point of a running guest, which had a record from `low` to `high`."""

    id: str
    at: str
    images: list
    low: int
    high: int

    def has_booted(self, user, name):
        return self.low <= fresh_report(user, name).booted_at <= self.high


def night(user, name, options=""):
    """Back up the project. Return the server's new point, once the guest has written more than that has."""
    low = fresh_report(user, name).wrote
    user.run(f"backup --volumes --min-age 0 {options}")
    high = user.report(name).wrote + 1
    until("further records", lambda: user.report(name).wrote > high)
    row = points(user, name)[0]
    return Point(row["point"], row["at"], row["images"], low, high)


def points(user, name):
    return user.document(f"points {name}")["points"]


def saved_state(user, name):
    """The newest point in which a rollback has saved the server for its undo."""
    return next(row for row in points(user, name) if row["type"] == "before-rollback")


def holds(user):
    """The holds on the project's images, as the tenant sees them."""
    images = user.ask(f"{images_url(user)}?owner={user.project}&limit=1000")["images"]
    return {name for image in images for name in image if name.startswith("os_glance_hold_")}


def images_url(user):
    return f"{user.cloud.cluster.zones[user.zone].url}/v2/images"


def status_of(request):
    """The HTTP status with which a request of a user fails, or None."""
    try:
        request()
    except HTTPError as error:
        return error.code
    return None


def delete_image(user, image):
    return status_of(lambda: user.ask(f"{images_url(user)}/{image}", method="DELETE"))


def state_of(user, name):
    server = user.server(name)
    return server["status"], server["locked"], server["tags"]


def devices(user, server):
    """The IDs of the server's volumes, by device."""
    rows = user.ask(f"{user.nova.url}/servers/{server}/os-volume_attachments")["volumeAttachments"]
    return {row["device"].removeprefix("/dev/"): row["volumeId"] for row in rows}


def actions(user, server):
    rows = user.ask(f"{user.nova.url}/servers/{server}/os-instance-actions")["instanceActions"]
    return [row["action"] for row in rows]


def clean_up(user):
    """Delete the project's servers and volumes. An overwritten volume takes its full size."""
    for server in user.servers():
        delete(user.operator, server["id"])
    volumes.delete_all(user)


def upload(user, image, data):
    user.log_in()
    headers = {"X-Auth-Token": user._token, "Content-Type": "application/octet-stream"}
    urlopen(Request(f"{images_url(user)}/{image}/file", data, headers, method="PUT")).close()
