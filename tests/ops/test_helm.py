"""What the Helm chart renders, and which values it refuses. `make soak ARGS=containers` runs it."""

import importlib.metadata
import json
import os
import re
import subprocess
import tomllib

import pytest
import yaml

from chaos.checkout import ROOT
from ops.dev.guide_pages import PAGES
from ops.package import image
from raftreg import config as peer_config
from tests.harness import private_ca
from tests.harness.helm import AMS, CHART, FRA, HUB, OPERATIONS, PRODUCTION, helm, rendered
from tests.harness.prometheus import RULES_FILE
from zonegw.config import gateway as gateway_config

pytestmark = pytest.mark.needs("helm")

PLAIN_HTTP = {"zone": {"plainHttp": True, "settings": {"images": {"tls_cert": None}}}}


def pod_of(objects, name):
    return objects[f"StatefulSet/{name}"]["spec"]["template"]


@pytest.mark.parametrize("values", [[], [HUB], [AMS, FRA], [HUB, AMS, PRODUCTION, OPERATIONS]], ids=len)
def test_lint_passes(tmp_path, values):
    assert "0 chart(s) failed" in helm(tmp_path, "lint", "--strict", CHART, values=values)


def test_the_packaged_chart_has_the_version_of_the_programs_and_their_rules(tmp_path):
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    helm(tmp_path, "package", CHART, "--destination", tmp_path)
    objects = rendered(tmp_path, HUB, OPERATIONS, chart=tmp_path / f"raftreg-{version}.tgz")
    assert pod_of(objects, "r-registry")["spec"]["containers"][0]["image"] == f"containers.example/raftreg:{version}"
    assert objects["PrometheusRule/r-rules"]["spec"] == yaml.safe_load(RULES_FILE.read_text())
    assert objects["ScrapeConfig/r-registry"]["spec"]["staticConfigs"] == [
        {
            "labels": {"job": "raftreg"},
            "targets": [f"r-registry-{n}.r-registry.n.svc.cluster.local:9592" for n in "012"],
        }
    ]


@pytest.mark.needs("dpkg-deb")
def test_chart_and_guide_name_the_tag_that_the_image_of_the_package_gets(tmp_path):
    version, control = importlib.metadata.version("raftreg"), tmp_path / "root/DEBIAN/control"
    control.parent.mkdir(parents=True)
    control.write_text(f"Package: raftreg\nVersion: {version}-7+debian12\nArchitecture: all\n")
    subprocess.run(["dpkg-deb", "--nocheck", "--build", tmp_path / "root", tmp_path / "a.deb"], check=True)
    name, of_the_build = image.names_of(tmp_path / "a.deb")
    assert of_the_build == f"raftreg:{version}-7"
    text = helm(tmp_path, "template", "r", CHART, values=[HUB, AMS, OPERATIONS])
    assert re.findall(r' image: "containers.example/(.*)"', text) == [name] * 3
    assert {*re.findall(r"raftreg:\d\S+", (PAGES / "kubernetes.md").read_text())} == {name}


@pytest.mark.parametrize(("name", "user"), [("r-registry", "raftreg"), ("r-gateway", "zonegw")])
def test_a_pod_has_its_user_of_the_image_who_can_reach_all_its_mounts(tmp_path, name, user):
    pod = pod_of(rendered(tmp_path, HUB, AMS, PRODUCTION), name)["spec"]
    number = pod["securityContext"]["runAsUser"]
    assert f"--uid {number} --user-group --home-dir /var/lib/{user} " in image.CONTAINERFILE.read_text()
    mounts = [mount["mountPath"] for mount in pod["containers"][0]["volumeMounts"]]
    private = re.findall(r"(?m)^directory (\w+) (\S+)", (ROOT / "ops/package/debian/postinst").read_text())
    closed = tuple(f"{path}/" for owner, path in private if owner != user and path not in mounts)
    assert closed
    assert [mount for mount in mounts if mount.startswith(closed)] == []


ON_THE_VOLUME = {"directory": "/var/lib/raftreg/backups", "every_s": 3600, "keep": 1, "keep_daily": 3}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, ON_THE_VOLUME),
        ({"backup": {"keep": 5, "directory": None}}, ON_THE_VOLUME | {"keep": 5}),
        ({"backup": {"every_s": 0}}, ON_THE_VOLUME | {"every_s": 0}),
        ({"backup": {"directory": "/srv", "every_s": 60}}, {"directory": "/srv", "every_s": 60}),
    ],
)
def test_peers_back_up_to_their_volumes_unless_the_values_name_a_directory(tmp_path, settings, expected):
    files = rendered(tmp_path, HUB, {"registry": {"settings": settings}})["ConfigMap/r-registry"]["data"]
    assert [tomllib.loads(text)["backup"] for text in files.values()] == [expected] * 3


@pytest.mark.release
def test_a_gateway_must_pass_the_check_only_after_its_stores_or_mounts_have_changed(tmp_path):
    (tmp_path / "zonegw").write_text("#!/bin/sh\necho $1\n[ $1 = serve ] || exit $CHECK\nmkdir -p gateway\n")
    (tmp_path / "zonegw").chmod(0o755)

    def start(zone, check=2):
        objects = rendered(tmp_path, AMS, {"zone": zone})
        (tmp_path / "file").write_text(objects["ConfigMap/r-gateway"]["data"]["r-gateway-0.toml"])
        (container,) = pod_of(objects, "r-gateway")["spec"]["containers"]
        command = [word.replace("/var/lib/zonegw/", "") for word in container["command"]]
        env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "ZONEGW_CONFIG": "file", "CHECK": str(check)}
        return subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, check=False).stdout.decode().split()

    store = {"settings": {"stores": [{"name": "nfs", "type": "filesystem", "directory": "/srv"}]}}
    assert start({}) == ["serve"]
    assert start(store) == start(store) == ["config"]
    assert start({"volumeMounts": [{"name": "nfs", "mountPath": "/srv"}]}) == ["config"]
    assert start({"settings": {"log": {"level": "debug"}}}) == ["serve"]
    assert start(store, check=0) == ["config", "serve"]
    assert start(store) == ["serve"]
    assert start({}) == ["config"]


def test_the_programs_accept_the_files_of_the_guide_with_ipv6(tmp_path):
    limits = {"settings": {"limits": {"disk_reserve_bytes": 2**33}}}
    objects = rendered(tmp_path, HUB, AMS, PRODUCTION, {"ipv6": True, "registry": limits, "zone": limits})
    files = objects["ConfigMap/r-registry"]["data"] | objects["ConfigMap/r-gateway"]["data"]
    for name, text in files.items():
        (tmp_path / name).write_text(text.replace('"/etc/zonegw/', '"'))
    for volume in pod_of(objects, "r-gateway")["spec"]["containers"][0]["volumeMounts"]:
        (tmp_path / volume["mountPath"].removeprefix("/etc/zonegw").lstrip("/")).mkdir(parents=True, exist_ok=True)
    private_ca.certified(tmp_path)
    (tmp_path / "server.pem").rename(tmp_path / "secrets/images-tls/tls.crt")
    (tmp_path / "server.key").rename(tmp_path / "secrets/images-tls/tls.key")
    for name in ("secrets/keystone/password", "secrets/ceph/keyring", "tls/ca.pem", "tls/cert.pem", "tls/key.pem"):
        (tmp_path / name).write_text("secret")
    peer = peer_config.load(tmp_path / "r-registry-2.toml")
    gateway = gateway_config.load(tmp_path / "r-gateway-1.toml")
    assert gateway.cors.allowed_origin == ("https://dashboard.example",)
    assert gateway.key_manager.url == "https://barbican.ams.example:9311"
    assert (peer.name, peer.api_listen, peer.limits.disk_reserve_bytes) == ("r-registry-2", "[::]:9591", 2**33)
    assert (gateway.group.name, gateway.listen, gateway.limits.disk_reserve_bytes) == (
        "r-gateway-1",
        ("::", 9292),
        2**33,
    )


def test_settings_and_files_arrive_as_they_were_written(tmp_path):
    texts = [
        'a"b\\c',
        "x\n[tls]\ny = 1",
        "{{ .Values }}",
        "$(HOME) $$",
        "é 😀 \u2028 \x7f \x01\t",
        "<no value>",
        "007",
        "",
    ]
    numbers = [0, -1, 10**6, 2**43, 0.5, 1e-9, True]
    settings = {"policy": {text: text for text in texts}, "a.b": numbers, "rows": [{"in": {"deep": [{}]}}], "empty": {}}
    file = "  first\n---\nkind: Secret\n\n\t{{ x }} é\n\n"
    unset = {"stale_reads": None, "hold_public": None, "tls_cert": None}
    values = {"zone": {"plainHttp": True, "settings": settings | {"images": unset}, "files": {"1.0": file}}}
    data = rendered(tmp_path, AMS, values)["ConfigMap/r-gateway"]["data"]
    found = tomllib.loads(data["r-gateway-0.toml"])
    # As JSON, since 1 == 1.0.
    assert json.dumps({key: found[key] for key in settings}, sort_keys=True) == json.dumps(settings, sort_keys=True)
    assert (found["images"], data["1.0"]) == ({"listen": "0.0.0.0:9292"}, file)


@pytest.mark.parametrize(
    ("images", "expected"),
    [({}, "if-new"), (None, "if-new"), ({"hold_public": False}, False), ({"hold_public": True}, True)],
)
def test_the_database_decides_on_public_images_unless_the_values_do(tmp_path, images, expected):
    objects = rendered(tmp_path, AMS, {"zone": {"plainHttp": images is None, "settings": {"images": images}}})
    files = objects["ConfigMap/r-gateway"]["data"].values()
    assert [tomllib.loads(text)["images"].get("hold_public") for text in files] == [expected] * 3


@pytest.mark.parametrize(("values", "scheme"), [({}, "HTTPS"), (PLAIN_HTTP, "plain HTTP")])
def test_a_new_zone_serves_plain_http_only_on_request_and_the_notes_say_what_clients_need(tmp_path, values, scheme):
    files = rendered(tmp_path, AMS, values)["ConfigMap/r-gateway"]["data"].values()
    assert ["tls_cert" in tomllib.loads(text)["images"] for text in files] == [scheme == "HTTPS"] * 3
    notes = helm(tmp_path, "install", "r", CHART, "--dry-run=client", values=[AMS, values]).partition("NOTES:")[2]
    assert scheme in notes
    assert ("OS_CACERT" in notes) == (scheme == "HTTPS")


def test_only_the_pods_whose_files_have_changed_restart(tmp_path):
    before = rendered(tmp_path, HUB, AMS)
    for change, restarted in (
        ({"zone": {"files": {"policy.yaml": "{}"}}}, ["r-gateway"]),
        ({"registry": {"settings": {"log": {"level": "debug"}}}}, ["r-registry"]),
        ({"monitoring": {"scrape": True}, "zone": {"imagesService": {"annotations": {"a": "b"}}}}, []),
    ):
        after = rendered(tmp_path, HUB, AMS, change)
        assert [
            name for name in ("r-gateway", "r-registry") if pod_of(before, name) != pod_of(after, name)
        ] == restarted


def test_a_gateway_has_time_for_its_transfers_and_only_a_group_has_a_budget(tmp_path):
    slow = {"zone": {"settings": {"group": {"drain_max_s": 600}}}}
    group, single = rendered(tmp_path, AMS, slow), rendered(tmp_path, AMS, FRA, slow)
    assert pod_of(group, "r-gateway")["spec"]["terminationGracePeriodSeconds"] > 600 + 60
    assert group.keys() - single.keys() == {"PodDisruptionBudget/r-gateway"}
    assert "group" not in tomllib.loads(single["ConfigMap/r-gateway"]["data"]["r-gateway-0.toml"])


def test_the_job_passes_its_options_on_and_has_the_command_s_exit_status(tmp_path):
    options = ["--omit-free-text", "--tag", "two words; $(HOME) `id` *"]
    job = rendered(tmp_path, HUB, {"serverBackup": {"enabled": True, "options": options}})["CronJob/r-server-backup"]
    (container,) = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    assert container["args"] == [*options[:2], "two words; $$(HOME) `id` *"], "Kubernetes makes $ of $$"
    assert container["command"] == ["zonegw", "server", "backup"]


REFUSED = {
    "{registry: {enabled: false}, zone: {enabled: false}}": "this release would be empty",
    "image: {repository: ''}": "image.repository is missing",
    "image: {repository: 'raftreg:0.6.0'}": "/image/repository",
    "zone: {replicas: 3}": "'replicas' not allowed",
    "zone: {gateways: 2}": "/zone/gateways",
    "zone: {name: no}": "/zone/name",
    "zone: {advertise: ''}": "zone.advertise is missing",
    "zone: {advertise: '192.0.2.21:9293'}": "/zone/advertise",
    "zone: {storage: {size: 200m}}": "/zone/storage/size",
    "zone: {files: {r-gateway-0.toml: ''}}": "r-gateway-0.toml",
    "{registry: {enabled: false}, zone: {registryEndpoints: []}}": "zone.registryEndpoints is missing",
    "zone: {settings: {auth: null}}": "/zone/settings/auth",
    "zone: {settings: {images: {tls_cert: null}}}": "the zone needs a certificate",
    "zone: {settings: {images: {tls_cert: ''}}}": "the zone needs a certificate",
    "zone: {settings: {images: null}}": "Set zone.plainHttp=true instead",
    "zone: {plainHttp: true}": "zone.plainHttp contradicts",
    "zone: {plainHttp: 'false'}": "/zone/plainHttp",
    "zone: {secrets: {tokens: [other]}}": "add `tokens: [tokens.json]` to zone.secrets",
    "zone: {settings: {images: {listen: ':80'}}}": "zone.settings.images.listen is set by the chart",
    "zone: {settings: {inspection: {off: [vmdk]}}}": 'put a key like "off" into quotes',
    "registry: {settings: {data_dir: /tmp}}": "registry.settings.data_dir is set by the chart",
    "registry: {settings: {backup: false}}": "/registry/settings/backup",
    "registry: {restrictions: {fra: [a]}}": "/registry/restrictions/fra",
    "registry: {restrictions: {fra: {register: true}}}": "missing property 'projects'",
    "registry: {restrictions: {fra: {projects: []}}}": "/registry/restrictions/fra/projects",
    "registry: {restrictions: {fra: {projects: a}}}": "^unrestricted$",
    "registry: {restrictions: {fra: {projects: [7]}}}": "/registry/restrictions/fra/projects/0",
    "registry: {restrictions: {fra: {projects: [a b]}}}": "/registry/restrictions/fra/projects/0",
    "registry: {restrictions: {no: {projects: [a]}}}": 'put a name like "no" into quotes',
    "registry: {enabled: false, restrictions: {fra: {projects: [a]}}}": "move it to the release of the registry",
    "monitoring: {receivers: {critical: {emailConfigs: [{}]}, warning: {emailConfigs: [{}]}}}": "monitoring.rules",
    "monitoring: {rules: true, receivers: {critical: {emailConfigs: [{}]}}}": "'warning' required",
    "monitoring: {rules: true, receivers: {critical: {email_configs: [{}]}, warning: {}}}": "'email_configs' not",
    "registry: {peers: 5}": "registry.peerServices has 3 entries",
    "registry: {service: {nodePort: 30000}}": "move it to registry.peerServices",
    "registry: {service: {type: ClusterIP}}": "give it `type: LoadBalancer`",
    "registry: {peers: 1, service: {type: ClusterIP}, peerServices: [{nodePort: 30000}]}": "give it `type: NodePort`",
}


@pytest.mark.parametrize("values", REFUSED)
def test_wrong_values_are_refused_by_name(tmp_path, values):
    assert REFUSED[values] in helm(tmp_path, "template", "r", CHART, values=[HUB, AMS, values], fails=True)


@pytest.mark.parametrize("name", ["1st", "a.b", "x" * 39])
def test_a_name_that_kubernetes_would_refuse_later_is_refused_at_once(tmp_path, name):
    assert "the release can't be named" in helm(tmp_path, "template", name, CHART, values=[HUB], fails=True)
