"""Each request of a rollback is refused for good, in turn, while the tenant and the night act between its steps.

The services are real. Only the refused request gets its response from `tests.harness.nova.stepped`.
"""

import json
import os
import random

import pytest

from ops.cloud.cloud import Plan
from ops.cloud.opening import IMAGE
from ops.cloud.user import until
from tests.harness.nova.marks import NEEDS, TIMEOUT_S
from tests.harness.nova.operators import act, delete, edit, settled
from tests.nova import rollbacks, volumes
from tests.nova.projects import tenants
from tests.nova.rollbacks import command_in, fresh_report, holds, night, points, state_of, status_of, stepped
from tests.nova.volumes import disk

pytestmark = [NEEDS, pytest.mark.release, pytest.mark.timeout(9 * TIMEOUT_S)]
SEED = int(os.environ.get("SEED", "1"))
ROUNDS_MAX = 60
# A refused cleanup is tried until this limit.
TIMEOUT = "--timeout 2m"
NIGHT_SHARE = 0.08


@pytest.fixture(scope="module")
def plan():
    return Plan(volumes=True, networks=False, ceph_on_disk=True)


@pytest.fixture
def user(cloud):
    _, tenant = tenants(cloud)
    yield tenant
    rollbacks.clean_up(tenant)


class Rounds:
    """Rollbacks of the server `app` to one point. Each round begins and ends with a running, unlocked server."""

    def __init__(self, user, server, volume, file):
        self.user, self.server, self.volume, self.file = user, server, volume, file
        self.random = random.Random(SEED)
        self.chosen_data = volumes.data(user, volume)
        self.point = night(user, "app")
        # The refusals of a backup are those of the saved state, so the last backup would only repeat them.
        self.line = f"rollback app --point {self.point.id} --no-backup"
        self.former = self.former_boots = self.former_data = None
        self.state = {"own": {server: "SERVER", volume: "VOLUME"}, "tried": [], "refused": None}

    def run(self, line, *, is_refused, observe=lambda _: None):
        variables = {"REFUSALS": self.file} if is_refused else {}
        status, row = stepped(self.user, f"{line} {TIMEOUT}", observe, **variables)
        print(f"  {line}: {status} {row['result']} {row['reason']}")
        return status, row

    def interfere(self, line):
        """Between two steps, let the tenant try to change a held state or the server, and sometimes let a night run."""
        if not line.startswith(("next step", "reading backup", "its state is saved")):
            return
        user = self.user
        held = [image["id"] for image in volumes.backups(user) if f"os_glance_hold_rollback-{self.server}" in image]
        assert set(self.point.images) <= set(held)
        image = self.random.choice(held)
        requests = [
            lambda: user.ask(f"{rollbacks.images_url(user)}/{image}", method="DELETE"),
            lambda: user.ask(f"{rollbacks.images_url(user)}/{image}/actions/deactivate", method="POST"),
            lambda: edit(user, image, server_more_0=""),
        ]
        if user.server("app")["locked"]:
            requests.append(lambda: act(user, self.server, {"os-start": None}))
            requests.append(lambda: user.ask(f"{user.nova.url}/servers/{self.server}", method="DELETE"))
        assert status_of(self.random.choice(requests)) in (403, 409)
        if self.random.random() < NIGHT_SHARE:
            user.operator.zonegw_server(f"backup --volumes --min-age 0 --keep 1 --project {user.project}", None)

    def has_former_state(self):
        """The guest has either run on, or booted from a disk with all of its earlier records."""
        report = fresh_report(self.user, "app")
        has_run_on = report.booted_at == self.former.booted_at and self.boots() == self.former_boots
        return volumes.data(self.user, self.volume) == self.former_data and (
            has_run_on or report.continues(self.former)
        )

    def boots(self):
        return sum(action in ("start", "rebuild", "unshelve") for action in rollbacks.actions(self.user, self.server))

    def has_chosen_state(self):
        return volumes.data(self.user, self.volume) == self.chosen_data and self.point.has_booted(self.user, "app")

    def play(self):
        """Play one round, and return the refused request, or None if all have had their turn."""
        user = self.user
        until("more records than the chosen point has", lambda: user.report("app").wrote > self.point.high)
        self.former, self.former_boots = user.report("app"), self.boots()
        self.former_data = volumes.write(user, self.volume)
        self.file.write_text(json.dumps(self.state | {"refused": None}))
        status, row = self.run(self.line, is_refused=True, observe=self.interfere)
        self.state = json.loads(self.file.read_text())
        print(f"refused: {self.state['refused'] and self.state['tried'][-1]}")
        if status == 0:
            assert self.has_chosen_state()
        else:
            self.follow_advice(row["reason"])
        assert state_of(user, "app") == ("ACTIVE", False, [])
        assert rollbacks.devices(user, self.server) in ({"vda": self.volume}, {"vdb": self.volume})
        if holds(user):
            assert "zonegw server holds --release" in str(row["notes"])
            user.operator.zonegw_server(f"holds --release rollback-{self.server}")
        return self.state["refused"]

    def follow_advice(self, message):
        """Check what the message says of the disks. Take its way to the former state while the refusal lasts."""
        if "Its disks are rolled back" in message:
            assert volumes.data(self.user, self.volume) == self.chosen_data
            assert self.run(self.line, is_refused=False)[0] == 0
            assert self.has_chosen_state()
            return
        if "nothing was changed" in message or "No disk" in message:
            if "or run: " in message:
                assert self.run(command_in(message, "rollback"), is_refused=False)[0] == 0
        else:
            saved = points(self.user, "app")[0]
            assert (saved["state"], saved["point"] in message) == ("complete", True)
            undo = command_in(message, "rollback")
            if self.run(undo, is_refused=True)[0]:
                self.check_copy(command_in(message, "restore-beside"))
                assert self.run(undo, is_refused=False)[0] == 0
        assert self.has_former_state()

    def check_copy(self, line):
        status, row = self.run(line, is_refused=True)
        assert status == 0
        copy = settled(self.user, row["new_server"])
        (volume,) = rollbacks.devices(self.user, copy["id"]).values()
        assert volumes.data(self.user, volume) == self.former_data
        assert fresh_report(self.user, copy["name"]).continues(self.former)
        delete(self.user, copy["id"])
        until("the copy's volume", lambda: volumes.shown(self.user, volume)["status"] == "available")
        self.user.cinder(f"volumes/{volume}", method="DELETE")


@pytest.mark.parametrize("has_local_root", [True, False])
def test_whichever_request_is_refused_the_server_has_one_of_both_states_or_a_way_back(user, tmp_path, has_local_root):
    print(f"repeat with SEED={SEED}")
    volume = volumes.filled(user, None if has_local_root else IMAGE)
    if has_local_root:
        server = user.build("app", block_device_mapping_v2=[disk(volume)])
    else:
        server = user.build("app", imageRef="", block_device_mapping_v2=[disk(volume, boot_index=0)])
    rounds = Rounds(user, server, volume, tmp_path / "refusals.json")
    assert any(rounds.play() is None for _ in range(ROUNDS_MAX))
    last_step = "rebuild" if has_local_root else "unshelve"
    tried = " ".join(rounds.state["tried"])
    assert all(request in tried for request in ("VOLUME/action os-reimage", f"action {last_step}", "/release"))
