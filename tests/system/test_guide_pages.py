"""The commands of the guide's pages on users, image data, zones, groups and the registry do what the pages say."""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path

import pytest

from raftreg.service.settings import to_toml
from tests.harness.first_cluster import small_cluster
from tests.harness.guide import Guide, blocks_of, commands_of
from tests.harness.prometheus import RULES, metrics_in
from tests.harness.scrapes import samples

pytestmark = [pytest.mark.needs("curl", "jq"), pytest.mark.timeout(900)]
AMS, FRA = "10.0.1.1", "10.0.2.1"
CURL = 'curl -fsS -H "X-Auth-Token: $TOKEN"'


def upload(guide: Guide, machine: str, text: str, **properties: str) -> str:
    """Create an image with these data at a gateway; returns its UUID."""
    url = f"http://{machine}:9292/v2/images"
    formats = json.dumps({"disk_format": "raw", "container_format": "bare", **properties})
    uuid = json.loads(guide.sh(f"{CURL} {url} -H 'Content-Type: application/json' -d '{formats}'", on=machine))["id"]
    guide.sh(f"{CURL} -X PUT {url}/{uuid}/file -H 'Content-Type: application/octet-stream' -d {text}", on=machine)
    return str(uuid)


def test_the_example_of_the_readme(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        guide.carried["TOKEN"] = r"--join (\S+)"
        assert "| ID | Name |" in guide.run("../../README.md")
        assert "1" in guide.output.splitlines()


@pytest.mark.release
def test_the_tutorial_on_ids_can_follow_the_example_of_the_readme(tmp_path: Path) -> None:
    def first_commands(page: str) -> list[str]:
        return list(commands_of(next(block.text for block in blocks_of(page) if block.language == "sh")))

    with Guide(tmp_path) as guide:
        guide.carried["TOKEN"] = r"--join (\S+)"
        for command in first_commands("../../README.md"):
            guide.sh(command)
        # A reader who has skipped the pages' advice gets it from the errors.
        init = first_commands("ids.md")[0]
        assert "another directory" in guide.sh(init, status=1)
        guide.sh("mkdir tutorial && cd tutorial")
        assert "Stop it" in guide.sh(init, status=1)
        while guide.processes:
            _, process = guide.processes.popitem()
            process.stop()
        guide.run("ids.md", "Start a registry")
        assert guide.run("ids.md", "Allocate by command") == "1\n2 101\n"
        guide.run("ids.md", "Give a zone a block")


@pytest.mark.release
def test_the_tutorial_on_ids(tmp_path: Path) -> None:
    def python(block):
        guide.path("/root/example.py").write_text(guide.real(block.text))
        return guide.sh("python example.py")

    with Guide(tmp_path) as guide:
        guide.carried["TOKEN"] = r"--join (\S+)"
        guide.run("ids.md", "Start a registry")
        assert guide.run("ids.md", "Allocate by command") == "1\n2 101\n"
        assert guide.run("ids.md", "Allocate with curl").count('"first":102,"last":106') == 2
        examples = [block for page in ("ids.md", "../python.md") for block in blocks_of(page)]
        printed = [python(block) for block in examples if block.language == "python"]
        assert printed == ["107 107\n", "108 171\n", "172 173\n", ""]

        leader = re.search(r'"leader":"(\w)"', guide.sh("raftreg status --json"))[1]
        killed = "10.0.0.1", f"raftreg serve registry/{leader}"
        guide.values |= {"LEADER": leader, "PID": str(guide.processes[killed].identity.pid)}
        before, after = re.findall(r"(?m)^\d+$", guide.run("ids.md", "Kill the leader"))
        assert not guide.processes.pop(killed).running
        assert int(before) < int(after)

        guide.run("ids.md", "Give a zone a block")
        guide.until("zonegw status --json | jq -e '.state == \"online\" and .ids_on_hand > 0'")
        (block,) = json.loads(guide.sh("raftreg block list --json"))["blocks"]
        guide.values["PIDS"] = " ".join(
            str(peer.identity.pid) for (_, name), peer in guide.processes.items() if "raftreg" in name
        )
        in_zone, at_registry = re.findall(r"(?m)^\d+$", guide.run("ids.md", "Partition the zone"))
        assert int(after) < int(in_zone) == block["first"] < block["last"] < int(at_registry)
        metrics = guide.run("ids.md", "Read the metrics")
        assert "raftreg_ids_next" in metrics
        assert "zonegw_ids_on_hand" in metrics


@pytest.mark.release
def test_users_image_data_and_the_life_of_a_zone(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        small_cluster(guide)
        guide.values["PROJECT"] = "demo"
        guide.carried |= {"ID": r"(\w{12}) +nightly", "TOKEN": r"--join (\S+)"}
        guide.patient += ["^zonegw cache pin", "^raftreg zone retire"]

        guide.run("users.md")
        refused = f'curl -s -o /dev/null -w %{{http_code}} -H "X-Auth-Token: $BACKUP_TOKEN" http://{AMS}:9292/v2/images'
        assert guide.sh(refused, on=AMS) == "401"

        guide.values["UUID"] = copied = upload(guide, AMS, "copied")
        guide.until(f"{CURL} http://{FRA}:9292/v2/images/{copied}/file >/dev/null", on=FRA)
        guide.run("image-data.md", "Cache or copy an image in another zone", "Find lost and unused data")
        guide.run(
            "image-data.md", "Find incomplete images", "Find and repair corruption", "Free space during a partition"
        )
        guide.until(f"{CURL} http://{AMS}:9292/v2/images/{copied} | jq -e '.stores | contains(\"fra\")'", on=AMS)

        assert "1 more image is listed in all zones" in guide.run("regions.md", "Where an image is listed")
        guide.patient.append("^zonegw data convert")
        assert "images deduplicated: 1;" in guide.run("deduplication.md")
        assert guide.sh("cat disk.img", on=AMS) == "copied"

        guide.run("zones.md", "Add a zone")
        guide.until("raftreg zone show lon --json | jq -e .live")

        guide.run("server-backups.md", "Keep a copy in another zone")
        guide.values["UUID"] = backup = upload(guide, FRA, "backup", image_type="backup", instance_uuid="web")
        guide.values["SERVER"] = "web"
        guide.until("raftreg rule list --json | jq -e '.rules.backups | .images == 1 and .missing == 0'")
        guide.until("raftreg server list")
        said = guide.run("server-backups.md", "See what is safe")
        assert re.search("(?s)1 server: 1 safe.*forgotten: 1.*backups +1 +6 bytes +0", said)
        guide.sh(f"{CURL} -X DELETE http://{AMS}:9292/v2/images/{backup}", on=AMS)
        guide.run("server-backups.md", "Get a deleted backup back")

        guide.sh("systemctl stop raftreg@a")
        guide.values["UUID"] = only_there = upload(guide, FRA, "salvaged")
        assert re.search("pending writes +2", guide.run("zones.md", "What works while the WAN link is down"))
        # So that the test need not wait 15 seconds for the end of a zone.
        guide.sh("printf '[limits]\\nzone_lease_s = 3\\n' >>/var/lib/raftreg/a/raftreg.toml")
        guide.sh("systemctl start raftreg@a")
        guide.until("zonegw status --json | jq -e '.queue_depth == 0'", on=FRA)

        retired = guide.run("zones.md", "Retire a closed or lost zone")
        assert only_there in retired
        assert copied not in retired
        guide.patient.append("^zonegw queue export")
        guide.run("zones.md", "Recover data from a retired zone")
        assert guide.sh(f"{CURL} http://{AMS}:9292/v2/images/$NEW/file", on=AMS) == "salvaged"


@pytest.mark.slow
def test_retiring_a_zone_leaves_no_rule_and_no_reason_for_an_alert(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        small_cluster(guide)
        guide.patient.append("^raftreg zone retire")
        guide.sh("systemctl stop raftreg@a")
        guide.sh("printf '[limits]\\nzone_lease_s = 3\\n' >>/var/lib/raftreg/a/raftreg.toml")
        guide.sh("systemctl start raftreg@a")
        copied = upload(guide, FRA, "copied")
        upload(guide, AMS, "replicated")
        guide.until("raftreg rule set closing --from fra --to ams")
        guide.sh("raftreg rule set reverse --from ams --to fra; raftreg rule set hub --to ams")
        guide.until("raftreg rule list --json | jq -e '[.rules[] | .images == 1 and .missing == 0] | all'")
        guide.sh("systemctl stop zonegw", on=AMS)
        lost = upload(guide, FRA, "lost")
        guide.until("raftreg rule list --json | jq -e '.rules.closing.missing == 1'")

        assert lost in guide.run("zones.md", "Retire a closed or lost zone")
        guide.sh("systemctl start zonegw", on=AMS)
        guide.until("raftreg rule list --json | jq -e '.applying | not'")
        rules = json.loads(guide.sh("raftreg rule list --json"))["rules"]
        assert {name: sums["missing"] for name, sums in rules.items()} == {"hub": 0}
        assert guide.sh(f"{CURL} http://{AMS}:9292/v2/images/{copied}/file", on=AMS) == "copied"

        guide.until("zonegw status --check", on=AMS)
        guide.sh("TLS=/etc/raftreg/clients/operator/tls")
        scrape = "curl -sf --cacert $TLS/ca.pem --cert $TLS/cert.pem --key $TLS/key.pem https://10.0.0.1:9591/metrics"
        guide.until(f"{scrape} | grep -F 'raftreg_images_lost{{reason=\"zone_retired\"}} 1'")
        guide.until(f"{scrape} | grep -F 'raftreg_zones{{state=\"away\"}} 0'")
        metrics = samples(guide.sh(scrape))
        alerts = ("ImagesLost", "ReplicationLags", "BaseImagesLacking", "ServersAtRisk", "ServersWithoutCopy")
        watched = {name for alert in alerts for name in metrics_in(RULES[alert]["expr"])}
        watched |= {"raftreg_zone_away_since_timestamp_seconds", "raftreg_rule_missing_images", "raftreg_errors"}
        raised = {series for series, value in metrics.items() if series.partition("{")[0] in watched and value > 0}
        assert raised == {'raftreg_images_lost{reason="zone_retired"}'}
        assert 'raftreg_images_lost{reason="no_copy"}' in RULES["ImagesLost"]["expr"], "it must ignore that series"


@pytest.mark.release
def test_base_images(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        small_cluster(guide)
        guide.sh("echo first >debian-1.raw; echo second >debian-2.raw", on=AMS)
        guide.sh("echo second >debian-2.raw", on=FRA)
        guide.sh(f"export OS_AUTH_TYPE=admin_token OS_TOKEN=$TOKEN OS_ENDPOINT=http://{AMS}:9292/v2", on=AMS)
        show = 'openstack image show -f value -c id "Debian 12"'
        guide.run("base-images.md", "Publish from one region")
        first = guide.sh(show, on=AMS)
        guide.run("base-images.md", "Roll out a new build")
        guide.values["UUID"] = second = guide.sh(show, on=AMS).strip()
        guide.run("base-images.md", "Roll back", "Seed a zone from a file")
        assert guide.sh(show, on=AMS) == first
        guide.sh("systemctl stop zonegw", on=AMS)
        assert guide.sh(f"{CURL} http://{FRA}:9292/v2/images/{second}/file", on=FRA).strip() == "second"
        assert re.search("withdrawn here +Debian", guide.run("base-images.md", "Withdraw an unsafe build"))
        assert json.loads(guide.sh(f"{CURL} http://{FRA}:9292/v2/images/{second}", on=FRA))["status"] == "deactivated"


@pytest.mark.release
def test_octavia_gets_an_image_with_data_in_a_partitioned_zone(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        small_cluster(guide)
        guide.sh(f"export OS_AUTH_TYPE=admin_token OS_TOKEN=$TOKEN OS_ENDPOINT=http://{AMS}:9292/v2", on=AMS)
        guide.sh("echo copied >amphora.raw", on=AMS)
        guide.run("regions.md", "Octavia's images")

        # A newer build can't be copied, so the recipe must end without tagging it.
        guide.sh("systemctl stop zonegw", on=FRA)
        with pytest.raises(AssertionError, match=r"ended with 1:\s+false"):
            guide.run("regions.md", "Octavia's images")
        guide.sh("systemctl start zonegw", on=FRA)
        newer = json.loads(guide.sh("openstack image show -f json $BUILD", on=AMS))
        images = f"http://{FRA}:9292/v2/images"
        guide.until(f"{CURL} {images}/{newer['id']} | jq -e '.status == \"active\"'", on=FRA)
        guide.sh("systemctl stop zonegw", on=AMS)
        guide.sh("systemctl stop raftreg@a")

        # The query of `get_image_id_by_tag` in octavia/image/drivers/glance_driver.py.
        query = f"tag=amphora-fra&status=active&owner={newer['owner']}&sort=created_at:desc&limit=2"
        (chosen,) = json.loads(guide.sh(f"{CURL} '{images}?{query}'", on=FRA))["images"]
        assert guide.sh(f"{CURL} {images}/{chosen['id']}/file", on=FRA).strip() == "copied"


@pytest.mark.release
def test_maintenance_of_the_registry(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        small_cluster(guide, peers="abc", zones=())
        guide.carried["TOKEN"] = r"raftreg join (\S+)"
        guide.waiting["^raftreg peer replace"] = "waiting for the new peer"
        guide.patient.append("^raftreg verify")

        def healthy(voters: str) -> None:
            """What the page tells its reader to wait for."""
            ready = '[.peers[] | select(.connected and (.role | IN("leader", "follower"))) | .name] | sort | add'
            guide.until(f"raftreg peer list --json | jq -e '(.peers | length == 3) and ({ready} == \"{voters}\")'")

        guide.run("registry.md", "Restart a peer", "Replace a disk")
        healthy("abc")
        guide.run("registry.md", "Replace a machine")
        healthy("abd")
        guide.run("registry.md", "Change the addresses of a peer")
        healthy("abd")
        assert guide.real("10.0.0.2:9690") in guide.run("registry.md", "Add a read replica", "Check the data")
        guide.until("raftreg image list --endpoint https://10.0.1.5:9591")


def set_keys_of_groups(guide: Guide, machine: str) -> None:
    """Edit the machine's configuration as groups.md says."""
    (block,) = (block for block in blocks_of("groups.md") if block.language == "toml")
    file = guide.path("/etc/zonegw/zonegw.toml", machine)
    keys = tomllib.loads(file.read_text()) | tomllib.loads(guide.real(block.text, machine))
    file.write_text(to_toml(keys | {"data_dir": guide.real("/var/lib/zonegw", machine)}))


@pytest.mark.needs("haproxy")
@pytest.mark.release
def test_a_gateway_becomes_a_group_behind_haproxy(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        small_cluster(guide, zones=("ams",))
        image, balancer = upload(guide, AMS, "before"), "10.0.1.10"
        guide.carried["TOKEN"] = r"zonegw join (\S+)"
        guide.patient.append("^zonegw peer (add|list)")

        guide.run("groups.md", "Generate the group's certificate")
        set_keys_of_groups(guide, AMS)
        guide.run("groups.md", "Make a group of one")
        for machine in ("10.0.1.2", "10.0.1.3"):
            set_keys_of_groups(guide, machine)
        guide.run("haproxy.md")
        guide.run("groups.md", "Add the others")

        guide.until("zonegw status --json | jq -e '.group.voters_connected == 3 and .copies_missing == 0'", on=AMS)
        guide.processes.pop((AMS, "zonegw")).kill()
        for host in (balancer, "10.0.1.2", "10.0.1.3"):
            url = f"https://{host}:9292/v2/images/{image}/file"
            guide.until(f"{CURL} --cacert /etc/zonegw/tls/images-ca.pem {url} | grep before", on=AMS)


@pytest.mark.release
def test_a_new_edge_is_restricted_before_its_first_start(tmp_path: Path) -> None:
    edge = "10.0.3.1"
    with Guide(tmp_path) as guide:
        small_cluster(guide, zones=("ams",))
        secret = upload(guide, AMS, "payroll-disk", name="payroll")
        guide.values["PROJECT"] = "shop"
        assert re.search("restriction +shop", guide.run("edges.md", "Restrict a zone"))
        join = guide.sh("raftreg gateway add lon-1 --zone lon").split()[-1]
        guide.sh(f"zonegw init --join {join} --address {edge}", on=edge)
        guide.sh("systemctl enable --now zonegw", on=edge)
        guide.until('zonegw status --json | jq -e \'.state == "online" and .restricted_to == ["shop"]\'', on=edge)
        guide.sh("TOKEN=$(zonegw token create --user thief --project admin --role admin)", on=edge)
        download = f"{CURL} http://{edge}:9292/v2/images/{secret}/file"
        guide.until(f"{{ {download} 2>&1 || true; }} | grep 'error: 404'", on=edge)
        guide.sh("grep -rl payroll /var/lib/zonegw", on=edge, status=1)
        guide.run("edges.md", "Narrow a list")
        guide.until(f"{download} | grep payroll-disk", on=edge)
