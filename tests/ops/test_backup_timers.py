"""Every timer backs up volumes unless the operator turns that off: with Ansible and with Helm."""

import json

import pytest
import yaml

from chaos.checkout import ROOT
from ops.dev.guide_pages import chart_example
from tests.harness.ansible_runs import ansible
from tests.harness.helm import rendered

OPTIONS = "/etc/default/zonegw-server-backup"


@pytest.mark.release
@pytest.mark.needs("ansible")
def test_the_playbook_writes_the_inventory_s_options_whatever_the_machine_had(tmp_path):
    text = (ROOT / "ops/ansible/playbooks/tasks/backups.yml").read_text()
    tasks = [task for task in yaml.safe_load(text)[0]["block"] if OPTIONS in str(task)]
    play = json.dumps([{"hosts": "all", "connection": "local", "gather_facts": False, "tasks": tasks}])
    (file := tmp_path / "options").write_text('OPTIONS="--no-volumes"\n')
    (tmp_path / "play.yml").write_text(play.replace(OPTIONS, str(file)))
    (tmp_path / "hosts.yml").write_text(json.dumps({"all": {"hosts": {"a": {"timer": {"options": '"--keep=7"'}}}}}))
    done = ansible(tmp_path, "ansible-playbook", "-i", "hosts.yml", "play.yml")
    assert done.returncode == 0, done.stdout
    assert file.read_text() == 'OPTIONS="--keep=7"\n'


@pytest.mark.needs("helm")
@pytest.mark.parametrize(
    ("given", "expected"),
    [({}, None), ({"volumes": True}, None), ({"volumes": "auto"}, None), ({"volumes": False}, ["--no-volumes"])],
)
def test_the_chart_leaves_volumes_out_only_on_request(tmp_path, given, expected):
    objects = rendered(tmp_path, chart_example("hub.yaml"), {"serverBackup": {"enabled": True} | given})
    (container,) = objects["CronJob/r-server-backup"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    assert container.get("args") == expected
