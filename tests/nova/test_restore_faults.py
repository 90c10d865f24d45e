"""Restores and drills in a zone that is set up differently, or that lacks space, quota or access.

The target's Cinder has a backend in each of the availability zones az1 and az2, and none in its default zone.
"""

import configparser
import contextlib
import json
import re
import subprocess
import time

import pytest

from chaos.checkout import ROOT
from ops.cloud import machine
from ops.cloud.cloud import HOME, OTHER, Plan
from ops.cloud.opening import IMAGE
from ops.cloud.user import until
from tests.harness.nova.faults import halted
from tests.harness.nova.marks import MARKS
from tests.harness.nova.operators import Operator, delete, edit, run_watched
from tests.nova import volumes
from tests.nova.projects import assert_equal, differences
from tests.nova.volumes import disk
from zonegw.openstack_client.login import session_of
from zonegw.servers.adapters import keystone
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.restore import lease

pytestmark = [*MARKS, pytest.mark.release]
RESTORE = f"restore --from {HOME} --force"
DRILL = f"restore --from {HOME} --drill --expect booted"
REQUEST_ID = r"req-[0-9a-f-]{36}"


@pytest.fixture(scope="module")
def plan():
    return Plan(volumes=True)


@pytest.fixture(scope="module", autouse=True)
def _two_backends(cloud):
    file = cloud.base / OTHER / "cinder/cinder.conf"
    config = configparser.ConfigParser(interpolation=None, default_section="none")
    config.read(file)
    config["DEFAULT"].update(
        enabled_backends="ceph,cached",
        cinder_internal_tenant_project_id="internal",
        cinder_internal_tenant_user_id="internal",
    )
    config["cached"] = config["ceph"]
    config["cached"].update(
        backend_availability_zone="az2", volume_backend_name="cached", image_volume_cache_enabled="true"
    )
    config["ceph"].update(backend_availability_zone="az1")
    with file.open("w") as stream:
        config.write(stream)
    cinder = cloud.cinders[OTHER]
    cinder.kill()
    cloud.cluster.start_process(cinder.name)
    operator = Operator(cloud, OTHER)

    def has_both():
        with contextlib.suppress(OSError):
            zones = {zone["zoneName"] for zone in operator.cinder("os-availability-zone")["availabilityZoneInfo"]}
            return zones == {"az1", "az2"} and len(operator.cinder("scheduler-stats/get_pools")["pools"]) == 2

    until("both backends", has_both)


@pytest.fixture
def adapters(cloud, monkeypatch):
    """The command's own clients for the target zone."""
    monkeypatch.setenv("OS_CLIENT_CONFIG_FILE", str(cloud.clouds_yaml))
    session, region = session_of(f"{OTHER}-admin", None, None)
    with session.session:
        yield Cloud(session, region, "member")


def run(user, line, status=0):
    """Run the command for the user's project, and return the finished process with its output and its log."""
    command = user.operator.server_command(f"{line} --project {user.project}")
    done = subprocess.run(command, env=machine.variables() | user.variables(), cwd=ROOT, capture_output=True, text=True)
    print(done.stderr, done.stdout)
    assert done.returncode == status
    return done


def add_type(user, name, specs):
    user.operator.cinder("types", {"volume_type": {"name": name, "extra_specs": specs}})
    return name


def mapping(directory, volume_type):
    """Return the option that restores volumes of the default type with `volume_type`."""
    file = directory / f"{volume_type}.toml"
    file.write_text(f'[volume_types]\n__DEFAULT__ = "{volume_type}"\n')
    return f"--map {file}"


@contextlib.contextmanager
def conversion_space(cloud, size_mib):
    """Limit the target's image_conversion_dir. The mount is private to Cinder's processes."""
    directory = cloud.base / OTHER / "cinder/conversion"
    directory.mkdir(exist_ok=True)
    pid = cloud.cinders[OTHER].identity.pid
    in_cinder = "nsenter", f"--target={pid}", "--mount", f"--pid=/proc/{pid}/ns/pid_for_children"
    machine.run(*in_cinder, "mount", "-n", "-t", "tmpfs", "-o", f"size={size_mib}m", "small", directory)
    try:
        yield
    finally:
        machine.run(*in_cinder, "umount", "-n", "-l", directory)


@contextlib.contextmanager
def project_in_nova_endpoint(operator):
    url = operator.nova.url
    ids = [
        endpoint["id"] for endpoint in operator.keystone.ask("GET", "endpoints")["endpoints"] if endpoint["url"] == url
    ]
    assert ids

    def register(new_url):
        for endpoint_id in ids:
            operator.keystone.ask("PATCH", f"endpoints/{endpoint_id}", {"endpoint": {"url": new_url}})

    register(f"{url}/$(project_id)s")
    try:
        yield
    finally:
        register(url)


def test_backup_and_restore_work_with_a_project_id_in_nova_s_endpoint(users):
    _, user = users
    server = user.build("web")
    with project_in_nova_endpoint(user.operator):
        assert user.run("backup")["web"]["result"] == "backed up"
        delete(user, server)
        restore = f"restore --from {OTHER} --force"
        assert user.run(f"{restore} --dry-run")["web"]["result"] == "ready"
        assert user.run(restore)["web"]["result"] == "restored"


def test_a_dry_run_tries_the_project_s_token_or_says_that_it_could_not(cloud, users, adapters):
    home, other = users
    home.build("web")
    home.back_up_to(other)
    ask = other.operator.keystone.ask
    roles = f"projects/{other.project}/users/{adapters.user}/roles"
    assert "where the user lacks the role" in run(other, f"{RESTORE} --dry-run").stdout
    assert ask("GET", roles)["roles"] == []

    adapters.keystone.member_token(other.project)
    assert "not checked" not in run(other, f"{RESTORE} --dry-run").stdout
    policy = cloud.base / OTHER / "nova/policy.yaml"
    policy.write_text('"os_compute_api:servers:index": "role:admin"')
    try:
        assert "token (Nova returned 403" in other.run(f"{RESTORE} --dry-run", 1)["web"]["reason"]
    finally:
        policy.write_text("{}")

    ask("PUT", f"{roles}/{ask('GET', 'roles?name=admin')['roles'][0]['id']}")
    assert "where the user has further roles" in run(other, f"{RESTORE} --dry-run").stdout
    assert other.project not in str(ask("GET", f"OS-TRUST/trusts?trustor_user_id={adapters.user}"))


def test_a_restore_outlasts_its_trust(adapters, monkeypatch):
    monkeypatch.setattr(keystone, "_LOGIN_AGE_MAX_S", 0)
    lifetime_s = 15
    with monkeypatch.context() as patch:
        patch.setattr(keystone, "_TRUST_S", lifetime_s)
        adapters.keystone.member_token(adapters.project)
    time.sleep(lifetime_s + 1)
    adapters.nova.check_access(adapters.keystone.member_token(adapters.project))


def test_a_restore_that_loses_its_lease_or_gets_none_says_so_and_goes_on(users, adapters, caplog):
    home, other = users
    home.build("web")
    home.back_up_to(other)
    gateway = adapters.gateway
    with halted(other, f"{RESTORE} --json", "flavorRef") as stops:
        printed = next(stops)
        gateway.release_lease(gateway.request_lease("a rival", [other.project]))
        assert gateway.request_lease("a rival", [other.project]) == "a rival"
        time.sleep(lease._RENEW_S)
    report = json.loads(printed[0])
    assert report["counts"] == {"restored": 1}
    assert "has lost its lease, and went on (a rival holds it)" in report["remarks"][0]

    with lease.restore_lease(gateway, ["an ID that the gateway refuses" * 10], 1) as warnings:
        assert "began without a lease" in warnings[0]
        assert warnings[0] in caplog.text


@pytest.mark.needs("nsenter", "umount")
def test_a_small_conversion_directory_is_named_and_suffices_for_one_volume_at_a_time(cloud, users, tmp_path):
    home, other = users
    server = home.build("app", block_device_mapping_v2=[disk(volumes.filled(home))])
    home.build("db", block_device_mapping_v2=[disk(volumes.filled(home)), disk(volumes.filled(home))])
    home.back_up_to(other)
    planned = run(other, f"{RESTORE} --dry-run --parallel-gib 2").stdout
    assert "needs more than 2 GiB free in Cinder's image_conversion_dir" in planned
    assert f"note: app ({server}): its largest volume needs over 1 GiB" in planned

    with conversion_space(cloud, 512):
        failed = run(other, f"{RESTORE} app", 1)
        line = re.search(rf"failed: app \({server}\): .*({REQUEST_ID}).*enlarge that directory", failed.stdout)
        assert any(
            "POST /volumes" in logged and server in logged and line[1] in logged
            for logged in failed.stderr.splitlines()
        )
        assert "could not be tried" in other.run(f"{DRILL} app", 1)["app"]["reason"]
        assert cloud.reported(server)["drill"] is None

    with conversion_space(cloud, 1536):
        restore = f"{RESTORE} --parallel-gib 1"
        while not volumes.listed(other):  # a killed run leaves a download
            assert not run_watched(
                other.operator, f"{restore} app --project {other.project}", f"3:{tmp_path / 'kills'}"
            )
        run(other, restore)
    assert_equal(home.records(), other.records())
    assert [volume["availability_zone"] for volume in volumes.listed(other)] == ["az1"] * 3


def test_a_volume_goes_to_its_type_s_zone_and_refused_metadata_and_a_cached_copy_are_named(users, tmp_path):
    home, other = users
    edit(home.operator, home.image(IMAGE)["id"], **{"a@b": "refused", "plain": "kept"})
    home.build("db", imageRef="", block_device_mapping_v2=[disk(volumes.filled(home, IMAGE), boot_index=0)])
    home.back_up_to(other)
    elsewhere = mapping(tmp_path, add_type(other, "elsewhere", {"RESKEY:availability_zones": "az3"}))
    assert "availability zone that it allows" in other.run(f"{RESTORE} {elsewhere} --dry-run", 1)["db"]["reason"]

    cached = mapping(tmp_path, add_type(other, "cached", {"volume_backend_name": "cached"}))
    assert re.search("'az2'.*cross_az_attach", run(other, f"{RESTORE} {cached} --dry-run").stdout)
    cache_note, metadata_note = other.run(f"{RESTORE} {cached}")["db"]["notes"]
    assert "lacks the image metadata a@b," in metadata_note
    assert differences(home.records()["db"], other.records()["db"]) == {
        "/volumes/0/image/a@b": ("refused", None),
        "/volumes/0/volume_type": ("__DEFAULT__", "cached"),
    }
    assert volumes.listed(other)[0]["availability_zone"] == "az2"
    other.operator.openstack(re.search("`openstack (.*)`", cache_note)[1])
    until("an empty cache", lambda: not other.operator.cinder("volumes?all_tenants=1&project_id=internal")["volumes"])


def test_the_plan_checks_nova_s_other_quotas_and_a_shared_floating_ip_counts_once(users):
    home, other = users
    network = home.network("app", "10.1.0.0/24", router=home.router())
    virtual = home.port(network, fixed_ips=[{"ip_address": "10.1.0.250"}])
    home.add("floatingip", floating_network_id=home.public(), port_id=virtual["port"])
    group = home.server_group("pair", "soft-anti-affinity")
    key = home.key_pair("key")
    for name in "ab":
        port = home.port(network, allowed_address_pairs=[{"ip_address": "10.1.0.250"}])
        home.build(name, port, group=group, key_name=key, metadata={"role": name})
    home.back_up_to(other)
    other.public()
    other.operator.neutron(f"quotas/{other.project}", {"quota": {"floatingip": 1}}, "PUT")
    restore = f"{RESTORE} --create-networks --floating-ips"

    def reasons_with(user, **quotas):
        url = f"{other.nova.url}/os-quota-sets/{user.project}"
        other.operator.ask(url, {"quota_set": quotas}, "PUT")
        try:
            return sorted(row["reason"] for row in other.run(f"{restore} --dry-run", 1).values())
        finally:
            other.operator.ask(url, method="DELETE")

    one_too_many = ["", "missing: quota of server_group_members in Nova"]
    assert reasons_with(other, server_group_members=1) == one_too_many
    assert reasons_with(other, metadata_items=0) == ["missing: quota of metadata_items in Nova"] * 2
    assert "quota of key_pairs" in reasons_with(other.admin, key_pairs=1)[0]
    other.run(f"{restore} --dry-run")
    done = run(other, f"{restore} --json")
    assert done.stderr.count("POST /v2.0/floatingips") == 1
    (floating,) = other.listed("floatingips")
    rows = json.loads(done.stdout)["servers"]
    assert [row["floating_ips"][0]["new"] for row in rows] == [floating["floating_ip_address"]] * 2
    delete(other, rows[0]["new_server"])
    assert reasons_with(other, server_group_members=1) == one_too_many


def test_a_drill_fails_for_an_unreadable_backup_but_not_for_a_lack_of_backends_or_hosts(cloud, users, tmp_path):
    home, other = users
    server = home.build("db", block_device_mapping_v2=[disk(home.add_volume())])
    small = home.build("web")
    home.back_up_to(other)
    nowhere = mapping(tmp_path, add_type(other, "nowhere", {"volume_backend_name": "missing"}))
    assert "missing: a working backend" in other.run(f"{RESTORE} db {nowhere} --dry-run", 1)["db"]["reason"]
    full = mapping(
        tmp_path, add_type(other, "full", {"free_capacity_gb": ">= 1e9", "RESKEY:availability_zones": "az1"})
    )
    assert "An empty volume fails too" in other.run(f"{DRILL} db {full}", 1)["db"]["reason"]

    other.operator.add_flavor("huge", 1 << 30)
    other.operator.ask(f"{other.nova.url}/os-quota-sets/{other.project}", {"quota_set": {"ram": -1}}, "PUT")
    (tmp_path / "huge.toml").write_text('[flavors]\ntiny = "huge"\n')
    output = run(other, f"{DRILL} web --map {tmp_path / 'huge.toml'}", 1).stdout
    assert re.search(rf"{small}\): it could not be tried: .*No valid host.*{REQUEST_ID}.*compute capacity", output)
    assert [cloud.reported(server_id)["drill"] for server_id in (server, small)] == [None, None]

    with cloud.store_missing(HOME), cloud.store_missing(OTHER):
        assert "can't be read" in run(other, f"{DRILL} db", 1).stdout
    assert cloud.reported(server)["drill"]["passed"] is False
    assert volumes.listed(other) == []
