"""A rollout has no gap: openstack-image-manager publishes builds, and a tenant of a partitioned edge uses their name.

The zones are as `zonegw init` creates them. Only the registry's address and the access to the web server are edited.
"""

import contextlib
import json
import random
import re
import subprocess
import time
import tomllib
from urllib.request import Request, urlopen

import pytest

from chaos.cluster.cluster import READY_TIMEOUT_S, Cluster
from chaos.cluster.ports import HOST, split
from chaos.cluster.processes import Process, ProcessError, python_command, wait_until
from chaos.cluster.wiring import INIT_IMAGE_SETTINGS
from ops.cloud import machine
from ops.dev import setup
from ops.dev.keystone import PASSWORD, PROJECT, USER, keystone
from tests.harness import image_manager
from tests.harness.clients.servers import serving_files
from tests.harness.image_manager import DELETE
from tests.harness.seeds import SEED
from zonegw.copies.rollouts import GAP_MAX_S

pytestmark = [
    pytest.mark.release,
    pytest.mark.needs("image-manager", "openstack", "toxiproxy"),
    pytest.mark.timeout(1800),
]

HOME, EDGE = "core", "edge"
BUILD_BYTES = 4 << 20
# A build takes over two minutes at the first rate, so it is still missing when the manager ends.
SLOW_KIB_PER_S, FINAL_KIB_PER_S = 32, 1024
EDGE_LINKS = (f"registry-{EDGE}", f"data-{EDGE}", f"data-{HOME}")
WAIT_MAX_S = 120


def until(what, condition):
    assert wait_until(condition, WAIT_MAX_S, 0.2), f"waited {WAIT_MAX_S} s for {what}"


class Site:
    """A registry, its zones, and a web server for the files of `cluster.base / "www"`."""

    def __init__(self, cluster, keystone, web_url):
        self.cluster, self.keystone, self.web_url, self.urls = cluster, keystone, web_url, {}

    def add_zone(self, zone):
        cluster, links, listen = self.cluster, self.cluster.links, self.cluster.wiring.listen
        config, images, data = cluster.base / zone / "zonegw.toml", listen(f"images-{zone}"), listen(f"data-{zone}")
        # Two links in a row, since healing a link also removes its throttle.
        _, port = split(links.create(f"data-{zone}", links.create(f"slow-{zone}", data)))
        added = cluster.raftreg(
            "gateway", "add", zone, "--zone", zone, "--all-projects", "--json", "--config", cluster.wiring.registry
        )
        options = f"--address {HOST} --listen {images} --interzone-listen {data} --interzone-port {port}".split()
        options += ["--keystone", self.keystone.auth_url, "--keystone-user", "zonegw", "--config", config]
        init = python_command("zonegw.cli.main", "init", "--join", json.loads(added)["token"], *options)
        subprocess.run(init, input=PASSWORD, text=True, check=True, timeout=WAIT_MAX_S)
        text = config.read_text().replace(listen("api-a"), links.create(f"registry-{zone}", listen("api-a")))
        if zone == HOME:
            _, web_port = split(self.web_url.removeprefix("http://"))
            text += f'[import.web_download]\nallowed_ports = [{web_port}]\nallow_internal = ["{HOST}/32"]\n'
        config.write_text(text)
        serve = python_command("zonegw.cli.main", "serve", "--config", config)
        gateway = Process(zone, serve, log=cluster.base / "logs" / f"{zone}.log")
        cluster.adopt([gateway])
        cluster.start_process(zone)
        url = self.urls[zone] = f"http://{images}"
        self.keystone.offer("image", "glance", public=url, internal=url, region=zone)
        gateway.wait_for(lambda: self.is_online(zone), READY_TIMEOUT_S)

    def get(self, zone, path):
        """As the administrator, who sees the true catalogue."""
        request = Request(self.urls[zone] + path, headers={"X-Auth-Token": self.keystone.token})
        with urlopen(request, timeout=WAIT_MAX_S) as response:
            return response.read().decode()

    def is_online(self, zone):
        with contextlib.suppress(OSError):
            return json.loads(self.get(zone, "/zonegw/v1/status"))["state"] == "online"

    def catalogue(self, zone):
        return image_manager.comparable(json.loads(self.get(zone, "/v2/images?visibility=all"))["images"])

    def received_bytes(self):
        counts = re.findall(r"(?m)^zonegw_interzone_received_bytes_total\S* (\S+)", self.get(EDGE, "/metrics"))
        return sum(map(float, counts))

    def cloud(self, zone, user=USER, project=PROJECT):
        """An entry of clouds.yaml."""
        auth = {"auth_url": self.keystone.auth_url, "username": user, "project_name": project, "password": PASSWORD}
        return {"region_name": zone, "auth": auth | {"user_domain_id": "default", "project_domain_id": "default"}}

    def openstack(self, *words):
        """A command of a tenant at the edge."""
        clouds = self.cluster.base / "clouds.yaml"
        clouds.write_text(json.dumps({"clouds": {EDGE: self.cloud(EDGE, "alice", "demo")}}))
        env = {"OS_CLIENT_CONFIG_FILE": str(clouds), "XDG_CACHE_HOME": str(self.cluster.base / "cache")}
        return machine.run(setup.CLIENTS.command("openstack"), "--os-cloud", EDGE, *words, env=env)

    @contextlib.contextmanager
    def partition(self, mode):
        """Begins when the edge has seen all writes."""
        until("the changefeed", lambda: self.is_online(EDGE) and self.catalogue(EDGE) == self.catalogue(HOME))
        self.cluster.links.cut(EDGE_LINKS, mode=mode)
        try:
            yield
        finally:
            self.cluster.links.heal(EDGE_LINKS)


class BaseImage:
    """A name and its builds. `uuids` are those of the builds, the oldest first."""

    def __init__(self, site, name):
        self.site, self.name, self.uuids, self.chance = site, name, [], random.Random(SEED)
        print(f"SEED={SEED} make test-all ARGS=tests/cloud/test_rollouts.py")
        list(self.publish())
        self.wait_for_arrival()

    def file(self, version):
        return self.site.cluster.base / "www" / f"{self.name}-{version}"

    def manage(self, zone, version, options):
        site, url = self.site, f"{self.site.web_url}/{self.file(version).name}"
        definition = image_manager.DEFINITION.format(name=self.name, disk_format="raw", version=version, url=url)
        return image_manager.writes(site.cluster.base, site.cloud(zone), site.urls[zone], definition, options)

    def publish(self, options=""):
        """Let the manager publish the next build, and yield its writes."""
        version = len(self.uuids)
        self.file(version).write_bytes(self.chance.randbytes(BUILD_BYTES))
        self.site.cluster.links.throttle(f"slow-{HOME}", SLOW_KIB_PER_S)
        for write in self.manage(HOME, version, options):
            if write.path.endswith("/import"):
                self.uuids.append(write.path.split("/")[-2])
                # Otherwise the manager sleeps for ten seconds.
                until("the import", lambda: self.newest(HOME)["status"] == "active")
            yield write

    def newest(self, zone):
        return next((image for image in self.site.catalogue(zone) if image["id"] == self.uuids[-1]), {})

    def wait_for_arrival(self):
        self.site.cluster.links.throttle(f"slow-{HOME}", FINAL_KIB_PER_S)
        until("the edge's copy", lambda: EDGE in self.newest(EDGE).get("stores", ""))

    def use(self):
        """Look the name up, download the image and compare its bytes. Returns its UUID and its mark."""
        shown = json.loads(self.site.openstack("image", "show", "-f", "json", self.name))
        saved = self.site.cluster.base / "saved"
        self.site.openstack("image", "save", "--file", saved, shown["id"])
        assert saved.read_bytes() == self.file(self.uuids.index(shown["id"])).read_bytes()
        return shown["id"], shown["properties"].get("os_glance_predecessor_of")

    def use_in_partition(self, point):
        mode = self.chance.choice(["reset", "blackhole"])
        print(f"partition ({mode}): {point}")
        with self.site.partition(mode):
            return self.use()

    def roll_out(self, options, share):
        """Partition after a `share` of the writes, after each from the first rename on, in and after the transfer."""
        old, renames = self.uuids[-1], 0
        for write in self.publish(options):
            renames += write.is_rename
            if renames or self.chance.random() < share:
                assert self.use_in_partition(write) == (old, [None, "unknown", self.uuids[-1]][renames])
        assert renames == 2
        new = self.uuids[-1]
        assert not list(self.manage(EDGE, self.uuids.index(new), options))

        cut_at_bytes = self.site.received_bytes() + self.chance.randrange(BUILD_BYTES // 32)
        until("the transfer", lambda: self.site.received_bytes() > cut_at_bytes)
        assert self.use_in_partition("during the transfer") == (old, new)
        self.wait_for_arrival()
        assert self.use_in_partition("after the transfer") == (new, None)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    base = tmp_path_factory.mktemp("rollouts")
    (base / "www").mkdir()
    with keystone(base) as users, serving_files(base / "www") as web_url, contextlib.ExitStack() as stack:
        users.add_user("zonegw", "service", "service")
        users.add_user("alice", "demo", "member")
        site = Site(Cluster(base, proxied=True, peers=("a",), gateways={}), users, web_url)
        stack.callback(site.cluster.stop)
        site.cluster.start()
        for zone in (HOME, EDGE):
            site.add_zone(zone)
        yield site


def test_the_zones_of_make_run_and_make_cloud_have_the_settings_of_init(site):
    written = tomllib.loads((site.cluster.base / EDGE / "zonegw.toml").read_text())["images"]
    del written["listen"], written["trusted_proxies"]
    assert written == INIT_IMAGE_SETTINGS


def test_a_predecessor_that_the_manager_deletes_does_not_stand_in(site):
    image = BaseImage(site, "deleted")
    list(image.publish(DELETE))
    old, new = image.uuids
    until("the delete", lambda: old not in [build["id"] for build in site.catalogue(EDGE)])
    assert json.loads(site.openstack("image", "show", "-f", "json", image.name))["id"] == new
    image.wait_for_arrival()
    assert image.use() == (new, None)


def test_the_name_leads_to_data_at_seeded_points_of_two_rollouts(site):
    image = BaseImage(site, "seeded")
    for options in ("--hide", ""):
        image.roll_out(options, share=0.05)
    visibilities = {build["id"]: build["visibility"] for build in site.catalogue(HOME)}
    assert [visibilities.get(uuid) for uuid in image.uuids] == ["community", "public", "public"]


def test_the_name_leads_to_data_after_every_write_of_a_rollout(site):
    BaseImage(site, "every").roll_out("--hide --use-os-hidden", share=1)


def test_the_name_outlasts_a_long_partition_between_the_renames(site):
    image = BaseImage(site, "long")
    writes = image.publish("--hide")
    next(write for write in writes if write.is_rename)
    old, new = image.uuids
    with site.partition("blackhole"):
        list(writes)
        time.sleep(GAP_MAX_S + 5)
        assert image.use() == (old, "unknown")
    assert image.use_in_partition("after the missed writes") == (old, new)
    image.wait_for_arrival()
    assert image.use() == (new, None)


def test_a_deactivated_build_does_not_stand_in(site):
    image = BaseImage(site, "withdrawn")
    list(image.publish("--deactivate"))
    with site.partition("reset"), pytest.raises(ProcessError, match=f"{image.uuids[-1]} failed.*503"):
        image.use()
    image.wait_for_arrival()
