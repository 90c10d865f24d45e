"""A zone with a Keystone of its own works through a cut that outlasts all tokens."""

from urllib.error import HTTPError

import pytest

from ops.cloud.cloud import HOME, OTHER, Plan
from ops.cloud.identity import KeystoneLayout
from ops.cloud.opening import IMAGE
from ops.cloud.user import User, until
from ops.dev.keystone import PASSWORD
from tests.harness.nova.marks import MARKS

pytestmark = [*MARKS, pytest.mark.release]

TOKEN_LIFE_S = 30


@pytest.fixture(scope="module", params=[KeystoneLayout.COMMON, KeystoneLayout.SEPARATE])
def plan(request):
    return Plan(request.param, TOKEN_LIFE_S)


def has_ended(keystone, token):
    try:
        keystone.ask("GET", "auth/tokens", X_Subject_Token=token)
    except HTTPError as error:
        return error.code == 404
    return False


def test_a_login_a_server_and_a_backup_follow_a_long_cut_and_the_backup_boots_in_the_other_zone(plan, cloud, alice):
    keystone = cloud.identity.keystones[HOME]
    cloud.cut(HOME)
    cloud.wait_state(HOME, "degraded")
    # It ends after all tokens from before the cut, also those of Nova and the gateways.
    token, described = keystone.log_in("alice", PASSWORD, "demo")
    until("the end of the token", lambda: has_ended(keystone, token))

    before = alice.boot("web", IMAGE)
    backup = alice.back_up("web", "monday")
    assert backup["owner"] == described["project"]["id"]
    assert cloud.status(HOME)["state"] == "degraded"

    cloud.heal()
    far = User(cloud, OTHER)
    far.wait_for_copy("monday")
    assert (far.image("monday")["owner"] == backup["owner"]) == (plan.keystones is KeystoneLayout.COMMON)
    cloud.destroy(HOME)
    assert far.boot("web", "monday").continues(before)
    assert "owners" not in cloud.status(OTHER)["errors"]
