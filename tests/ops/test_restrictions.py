"""Ansible and Helm add a zone with its list of projects, and give it all projects only on request."""

import itertools
import json
import os
import subprocess
import uuid

import pytest

from ops.ansible.plugins.plugin_utils import restrictions
from ops.ansible.plugins.plugin_utils.errors import Refused
from ops.dev.guide_pages import chart_example
from ops.package import deb
from raftreg import config
from tests.harness import commands
from tests.harness.ansible_runs import ansible
from tests.harness.cli.processes import peer_arguments, raftreg, serving
from tests.harness.helm import AMS, FRA, HUB, rendered
from tests.harness.serving_peers import wait_until_ready

pytestmark = pytest.mark.slow

JOB = "Job/r-restrictions"
CHECK = "Job/r-zone-check"


def test_the_plan_has_only_the_zones_that_the_variable_names():
    assert restrictions.plan({"fra": ["b", "a", "b"], "lon": "unrestricted"}, ["ams", "fra", "lon"]) == [
        {"zone": "fra", "projects": ["a", "b"]},
        {"zone": "lon", "projects": None},
    ]


@pytest.mark.parametrize(
    "value", [None, False, "", "a", {}, [], [7], [""], ["a,b"], ["a b"], ["unrestricted"], [*map(str, range(257))]]
)
def test_an_empty_or_malformed_list_is_refused(value):
    with pytest.raises(Refused, match=r"raftreg_restrictions\.fra"):
        restrictions.plan({"fra": value}, ["fra"])


@pytest.mark.parametrize(
    ("entries", "existing", "first"),
    [
        ("fra lon", "", "ams"),
        ("ams fra", "", "lon"),
        ("ams fra lon", "", ""),
        ("lon", "ams fra", ""),
        ("", "ams fra lon", ""),
    ],
)
def test_the_first_zone_is_the_only_one_without_an_entry_in_an_empty_registry(entries, existing, first):
    for zones in itertools.permutations(["ams", "fra", "lon"]):
        planned = restrictions.plan({zone: ["a"] for zone in entries.split()}, zones)
        assert restrictions.find_first_zone(zones, planned, existing.split()) == first


@pytest.mark.parametrize(
    ("entries", "existing", "refused"),
    [("", "", "ams, fra, lon"), ("fra", "", "ams, lon"), ("", "ams fra", "lon"), ("ams fra", "unlisted", "lon")],
)
def test_any_other_new_zone_without_an_entry_is_refused(entries, existing, refused):
    zones = ["ams", "fra", "lon"]
    planned = restrictions.plan(dict.fromkeys(entries.split(), "unrestricted"), zones)
    with pytest.raises(Refused, match=f"these new zones serve: {refused}\\..*PROJECT_ID.*unrestricted"):
        restrictions.find_first_zone(zones, planned, existing.split())


@pytest.mark.needs("helm")
def test_the_guide_s_list_adds_only_a_job_and_no_other_pod_gets_the_operator_s_key(tmp_path):
    example = chart_example("restrictions.yaml")
    objects = rendered(tmp_path, HUB, AMS, example)
    assert [name for name, content in objects.items() if "r-operator-tls" in str(content)] == [JOB]
    assert objects.pop(JOB)["metadata"]["annotations"]["helm.sh/hook"] == "post-install,post-upgrade"
    assert objects == rendered(tmp_path, HUB, AMS, {"registry": {"restrictions": None}})
    assert JOB not in rendered(tmp_path, HUB, example, {"registry": {"maintenance": True}})


def container_of(directory, entries, *values):
    registry = {"peers": 1, "peerServices": [], "restrictions": entries}
    job = rendered(directory, HUB, {"registry": registry}, *values)[JOB]
    return job["spec"]["template"]["spec"]["containers"][0]


@pytest.mark.needs("helm")
def test_the_job_registers_and_lifts_only_on_request(tmp_path):
    entries = {
        "ams": {"projects": "unrestricted", "force": True},
        "fra": {"projects": ["007", "b"]},
        "lon": {"projects": ["a"], "register": True, "force": True},
        "osl": {"projects": "unrestricted", "register": True},
    }
    assert container_of(tmp_path, entries)["args"] == [
        "unrestrict ams",
        "restrict fra --project=007 --project=b",
        "add lon --project=a",
        "restrict lon --project=a",
        "add osl --all-projects",
        "unrestrict osl",
    ]


@pytest.mark.needs("helm")
def test_the_job_adds_the_zone_of_its_own_release_first(tmp_path):
    entries = {"aaa": {"projects": ["a"], "register": True}}
    assert container_of(tmp_path, entries, AMS)["args"][:2] == ["add ams", "add aaa --project=a"]
    assert "add ams --project=b" in container_of(tmp_path, entries | {"ams": {"projects": ["b"]}}, AMS)["args"]


@pytest.fixture
def registry(tmp_path):
    """The directory of a running registry with one peer."""
    directory = tmp_path / "registry"
    raftreg("init", directory, *peer_arguments("a"))
    with serving(directory / "a"):
        wait_until_ready(directory, "a")
        yield directory


def zones_at(registry):
    return json.loads(raftreg("zone", "list", "--config", registry, "--json"))["zones"]


def lists_at(registry):
    return {name: zone.get("restriction", {}).get("projects") for name, zone in zones_at(registry).items()}


def test_the_plan_of_respelled_ids_is_the_list_that_the_command_stores(registry):
    raftreg("zone", "add", "fra", "--config", registry)
    ids = [uuid.UUID(int=0xABC000 + number) for number in range(256)]
    for typed, length in (([str(ids[0]), ids[1].hex.upper(), "A-b"], 5), ([*map(str, ids)], 256)):
        raftreg("zone", "restrict", "fra", *(f"--project={project}" for project in typed), "--config", registry)
        (planned,) = restrictions.plan({"fra": typed}, ["fra"])
        assert planned["projects"] == lists_at(registry)["fra"]
        assert len(planned["projects"]) == length


def run_container(container, registry, tls, status):
    """Run the container of a Job with the certificate in the directory `tls`, and return its errors."""
    url = config.load(registry / "a").api_peers["a"]
    (variable,) = container["env"]
    connection = variable["value"].replace("https://r-registry-0.r-registry.n.svc.cluster.local:9591", url)
    connection = connection.replace(container["volumeMounts"][-1]["mountPath"], tls)
    assert connection == f"--tls={tls} --endpoint={url}"
    env = os.environ | {"PATH": f"{commands.programs()}:{os.environ['PATH']}", variable["name"]: connection}
    command = container["command"] + container["args"]
    done = subprocess.run(command, cwd=registry, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stderr
    return done.stderr


@pytest.mark.release
@pytest.mark.needs("helm")
def test_the_release_of_a_zone_gets_no_gateway_until_the_operator_has_added_the_zone(tmp_path, registry):
    endpoints = [config.load(registry / "a").api_peers["a"]]
    job = rendered(tmp_path, AMS, FRA, {"zone": {"registryEndpoints": endpoints}})[CHECK]
    assert job["metadata"]["annotations"]["helm.sh/hook"] == "pre-install,pre-upgrade"
    pod = job["spec"]["template"]["spec"]
    assert pod["volumes"][-1]["secret"]["secretName"] == "r-gateway-tls"
    raftreg("certificate", "add", registry, "--gateway=fra-1=fra")
    for further in (["ams"], ["fra", "--project=a"]):
        assert "zone add fra --all-projects" in run_container(pod["containers"][0], registry, "gateways/fra-1/tls", 1)
        assert "fra" not in zones_at(registry)
        raftreg("zone", "add", *further, "--config", registry)
    run_container(pod["containers"][0], registry, "gateways/fra-1/tls", 0)


@pytest.mark.release
@pytest.mark.needs("helm")
def test_the_job_sets_the_lists_at_a_real_registry(tmp_path, registry):
    def run_job(entries, *values, status=0):
        return run_container(container_of(tmp_path, entries, *values), registry, "clients/operator/tls", status)

    new = {"fra": {"projects": ["b", "007"], "register": True}, "lon": {"projects": ["c"], "register": True}}
    run_job(new)
    assert lists_at(registry) == {"fra": ["007", "b"], "lon": ["c"]}
    before = zones_at(registry)
    run_job(new)
    assert zones_at(registry) == before
    assert "far" in run_job({"far": {"projects": ["b"]}, "lon": {"projects": ["d"], "force": True}}, status=1)
    assert lists_at(registry) == {"fra": ["007", "b"], "lon": ["d"]}
    run_job({"fra": {"projects": "unrestricted"}})
    assert lists_at(registry) == {"fra": None, "lon": ["d"]}
    run_job({"lon": {"projects": ["e"], "register": True}, "osl": {"projects": "unrestricted", "register": True}})
    assert "--all-projects" in run_job(new, AMS, status=1), "the zone of the release is not the first"
    assert lists_at(registry) == {"fra": None, "lon": ["e"], "osl": None}


@pytest.mark.release
@pytest.mark.needs("ansible")
def test_the_playbook_s_tasks_set_the_lists_at_a_real_registry(tmp_path, registry):
    playbook = deb.add_collection(tmp_path) / "playbooks/play.yml"
    tasks = [{"import_tasks": "tasks/restrictions.yml"}]

    def changes(given, *options):
        cloud = {"secrets": str(tmp_path), "voters": {"begins": False}, "zone_names": ["fra", "lon", "osl"]}
        cloud["restrictions"] = restrictions.plan(given, cloud["zone_names"])
        play = {"hosts": "localhost", "gather_facts": False, "vars": {"cloud": cloud}, "tasks": tasks}
        playbook.write_text(json.dumps([play]))
        done = ansible(tmp_path, "ansible-playbook", "--diff", *options, playbook)
        assert done.returncode == 0, done.stdout
        return "changed=1" in done.stdout

    new = {"fra": ["b", "007"], "lon": ["c"]}
    assert changes(new, "--check")
    assert lists_at(registry) == {}
    assert changes(new)
    assert not changes(new)
    assert changes({"lon": "unrestricted"})
    assert lists_at(registry) == {"fra": ["007", "b"], "lon": None, "osl": None}


def test_a_zone_that_the_running_registry_lacks_is_added_only_with_an_entry(registry, monkeypatch):
    """The plan may have taken it for an existing zone, as before a restore."""
    monkeypatch.setenv("PATH", str(commands.programs()), prepend=os.pathsep)
    restrictions.apply(["ams"], [], str(registry), is_dry_run=False)
    with pytest.raises(Refused, match="these new zones serve: fra"):
        restrictions.apply(["ams", "fra"], [], str(registry), is_dry_run=False)
    assert lists_at(registry) == {"ams": None}
    restrictions.apply(["ams", "fra"], [{"zone": "fra", "projects": None}], str(registry), is_dry_run=False)
    assert lists_at(registry) == {"ams": None, "fra": None}
