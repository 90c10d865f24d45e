"""Clouds with a running Nova. One takes a minute of processor time to start, so the tests of a module share it."""

import pytest

from ops.cloud import opening
from ops.cloud.cloud import HOME, Plan
from ops.cloud.user import User
from tests.harness.nova.operators import delete_all_servers
from tests.nova.projects import tenants


@pytest.fixture(scope="module")
def plan():
    return Plan()


@pytest.fixture(scope="module")
def cloud(plan, tmp_path_factory):
    with opening.running(tmp_path_factory.mktemp("nova") / "cloud", plan) as cloud:
        yield cloud


@pytest.fixture
def alice(cloud):
    """A tenant in the zone with the group of gateways. What a test has cut is healed after it."""
    yield User(cloud, HOME)
    cloud.heal()


@pytest.fixture
def users(cloud):
    """The member of a new project in each zone."""
    members = tenants(cloud)
    yield members
    for member in members:
        delete_all_servers(member.operator)
