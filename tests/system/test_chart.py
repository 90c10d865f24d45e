"""The Helm chart at a real control plane. `tests.harness.kubelet` runs its pods as processes."""

import json
import os
import shlex
import shutil
import signal
import socket
import ssl
import urllib.error
import urllib.request

import pytest
import yaml

from chaos.checkout import ROOT
from chaos.cluster.processes import run_module, wait_until
from tests.harness import network, private_ca
from tests.harness.guide import Guide
from tests.harness.kubelet import Kubelet
from tests.harness.kubernetes import CHART, Kubernetes, example

pytestmark = [pytest.mark.needs("kubernetes"), pytest.mark.timeout(1800)]

# One command of the guide may wait for five pods to restart, one after the other.
WAIT_MAX_S = 400
AMS, FRA = "http://192.0.2.20:9292", "http://192.0.2.30:9292"
PEERS = [f"hub-registry-{number}" for number in range(3)]
GATEWAYS = [f"ams-gateway-{number}" for number in range(3)]
# The runner of the guide has put the machine's directory before each path, also before those in a pod.
KUBECTL = """#!/bin/bash
[ "$1" = exec ] || exec {} "$@"
[ "$2" != -i ] || shift
machine={} pod=$2
shift 3
exec sh {}/exec/"$pod" "${{@//"$machine"/}}"
"""


@pytest.fixture
def kubernetes(tmp_path):
    with Kubernetes(tmp_path / "kubernetes", "hub", "ams", "fra") as started:
        yield started


@pytest.fixture
def node(kubernetes):
    with Kubelet(kubernetes) as started:
        yield started
        for pod in started.pods:
            print(f"--- {pod.directory.name}\n{pod.process.log.read_text()[-3000:]}")


@pytest.fixture
def guide(tmp_path, monkeypatch, kubernetes, node):
    """The operator's machine. Only `kubectl exec` is not the real command."""
    monkeypatch.setattr("tests.harness.guide.COMMAND_MAX_S", WAIT_MAX_S)
    with Guide(tmp_path / "machines") as machine:
        home = machine.path("/root")
        (home / "ops").symlink_to(ROOT / "ops")
        for name in ("hub.yaml", "ams.yaml", "fra.yaml"):
            (home / name).write_text(example(name))
        (home / "bin").mkdir()
        places = map(shlex.quote, map(str, (kubernetes.kubectl_program, home.parent, node.directory)))
        (home / "bin/kubectl").write_text(KUBECTL.format(*places))
        (home / "bin/kubectl").chmod(0o755)
        machine.sh(f"KUBECONFIG={shlex.quote(str(kubernetes.kubeconfig))} PATH=${{PATH%%:*}}:$PWD/bin:${{PATH#*:}}")
        yield machine


def until(condition):
    assert wait_until(condition, WAIT_MAX_S, 0.2)


def all_ready(node, names):
    """The newest pods of these names get ready."""
    until(lambda: {*names} <= {pod.name for pod in node.pods if pod.is_ready and not pod.is_deleted})


def request(url, token, method="GET", body=None, kind="application/json", context=None):
    """The status and the body of the answer; status 0 if there is none."""
    asked = urllib.request.Request(url, body, {"X-Auth-Token": token, "Content-Type": kind}, method=method)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    try:
        with opener.open(asked, timeout=WAIT_MAX_S) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()
    except OSError as error:
        return 0, str(error).encode()


def upload(url, token):
    """The ID and the data of a new image."""
    until(lambda: request(f"{url}/v2/images", token)[0] == 200)
    fields, data = {"name": "disk", "disk_format": "raw", "container_format": "bare"}, os.urandom(200_000)
    status, body = request(f"{url}/v2/images", token, "POST", json.dumps(fields).encode())
    assert status == 201, body
    image = json.loads(body)["id"]
    assert request(f"{url}/v2/images/{image}/file", token, "PUT", data, "application/octet-stream")[0] == 204
    return image, data


def serves(url, token, *images):
    for image, data in images:
        until(lambda: request(f"{url}/v2/images/{image}/file", token) == (200, data))  # noqa: B023


def evict(kubernetes, pod):
    """The status with which the API would answer a drain."""
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
    return kubernetes.ask("POST", f"{pod.path}/eviction?dryRun=All", eviction, allowed=[429])["code"]


def define_the_kinds_of_prometheus(kubernetes):
    """Without their schemas, which are the Prometheus Operator's."""
    for kind, version in (("PrometheusRule", "v1"), ("ScrapeConfig", "v1alpha1")):
        plural, schema = f"{kind.lower()}s", {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        versions = [{"name": version, "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}]
        spec = {"group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"kind": kind, "plural": plural}}
        definition = {"metadata": {"name": f"{plural}.{spec['group']}"}, "spec": spec | {"versions": versions}}
        kubernetes.ask("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    kubernetes.kubectl("wait", "--for=condition=Established", "customresourcedefinitions", "--all")


def status_of(pod):
    return json.loads(request(f"http://{pod.address}:9294/zonegw/v1/status", "")[1])


def certificate_at(address, port, tls):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if tls:
        context.load_cert_chain(tls / "cert.pem", tls / "key.pem")
    with socket.create_connection((address, port)) as plain, context.wrap_socket(plain) as link:
        return link.getpeercert(binary_form=True)


def certificate_in(file):
    return ssl.PEM_cert_to_DER_cert(file.read_text().partition("-----END")[0] + "-----END CERTIFICATE-----")


def test_the_api_server_accepts_all_objects_at_the_level_restricted(kubernetes):
    define_the_kinds_of_prometheus(kubernetes)
    whole = [*map(example, ("hub.yaml", "ams.yaml", "production.yaml", "operations.yaml"))]
    further = {
        "nodeSelector": {"disk": "fast"}, "tolerations": [{"operator": "Exists"}], "priorityClassName": "high",
        "podAnnotations": {"a": "b"}, "env": [{"name": "A", "value": "b"}], "storage": {"className": "local"},
        "volumes": [{"name": "nfs", "persistentVolumeClaim": {"claimName": "nfs"}}], "maintenance": True,
        "volumeMounts": [{"name": "nfs", "mountPath": "/srv"}],
    }  # fmt: skip
    service = {"type": "NodePort", "nodePort": 30591, "annotations": {"a": "b"}, "externalTrafficPolicy": "Local"}
    other = {
        "registry": further | {"peers": 1, "peerServices": [], "service": service}, "zone": further | {"gateways": 5},
        "image": {"pullSecrets": ["pull"]}, "spreadOverNodes": False,
    }  # fmt: skip
    dry_run = ("apply", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "--output=name", "-f", "-")
    for name, values in (("hub", whole), ("x" * 38, [*whole, other])):
        manifests = kubernetes.helm("template", name, CHART, values=values)
        assert len(kubernetes.kubectl(*dry_run, text=manifests).split()) == len([*yaml.safe_load_all(manifests)])

    of_the_node = {"zone": {"volumes": [{"name": "node", "hostPath": {"path": "/srv"}}]}}
    manifests = kubernetes.helm("template", "hub", CHART, values=[*whole, of_the_node])
    assert 'would violate PodSecurity "restricted' in kubernetes.kubectl(*dry_run, text=manifests, fails=True)


@pytest.mark.needs("pods")
def test_one_release_with_registry_and_zone_takes_an_image_and_follows_its_secrets(tmp_path, kubernetes, node):
    """The Secrets have more than the pods need, as those of a careless operator."""

    def command(program, *arguments):
        return run_module(f"{program}.cli.main", *arguments, timeout_s=WAIT_MAX_S)

    def secret(name, verb, *files):
        made = ("create", "secret", "generic", name, "--dry-run=client", "--output=json")
        kubernetes.kubectl(verb, "-f", "-", text=kubernetes.kubectl(*made, *(f"--from-file={one}" for one in files)))

    cluster, tokens = tmp_path / "cluster", tmp_path / "tokens.json"
    command(
        "raftreg", "init", cluster, "--declared", "--peer", "hub-registry-0=hub-registry-0:9590,hub-registry-0:9591"
    )
    command("raftreg", "certificate", "add", cluster, "--gateway", "ams-1=ams")
    old = command("zonegw", "token", "create", "--file", tokens, "--user", "alice", "--project", "demo").strip()
    secret("hub-registry-0-tls", "create", cluster / "hub-registry-0/tls", cluster / "ca.key")
    secret("hub-gateway-tls", "create", cluster / "gateways/ams-1/tls", cluster / "ca.key")
    secret("tokens", "create", tokens)
    both = {"registry": {"enabled": True, "peers": 1}, "zone": {"gateways": 1, "registryEndpoints": []}}
    kubernetes.helm("install", "hub", CHART, values=[example("ams.yaml"), both])
    all_ready(node, ["hub-registry-0", "hub-gateway-0"])
    image = upload(AMS, old)
    until(lambda: status_of(node["hub-gateway-0"])["queue_depth"] == 0)
    assert image[0] in node["hub-registry-0"].exec("raftreg", "image", "list", "--json").stdout
    assert [*node.directory.rglob("ca.key")] == []

    new = command("zonegw", "token", "create", "--file", tokens, "--user", "alice", "--project", "demo").strip()
    command("zonegw", "token", "revoke", "--file", tokens, old)
    secret("tokens", "replace", tokens)
    serves(AMS, new, image)
    assert request(f"{AMS}/v2/images", old)[0] == 401
    assert len(node.pods) == 2


@pytest.mark.release
@pytest.mark.needs("pods")
def test_the_guide_from_the_installation_to_a_restore(guide, kubernetes, node):
    home = guide.path("/root")
    guide.run("kubernetes.md", "Install the registry", "Install a zone")
    token = (home / "alice.token").read_text().strip()
    first, second = upload(AMS, token), upload(FRA, token)
    serves(FRA, token, first)
    serves(AMS, token, second)

    # A container has its own user and key, and can write only to its volumes.
    peer = node["hub-registry-1"]
    assert peer.exec("id", "-u").stdout == "9590\n"
    keys = peer.exec("grep", "-rh", "-A9", "BEGIN.*PRIVATE KEY", "/etc/raftreg").stdout
    assert keys == (home / "cluster/hub-registry-1/tls/key.pem").read_text()
    for directory in ("/", "/etc/raftreg/config", "/etc/raftreg/certificates"):
        assert "Read-only file system" in peer.exec("touch", f"{directory}/file").stderr

    started = len(node.pods)
    guide.run("kubernetes.md", "Rotate a Secret")
    tls, new_token = home / "cluster/gateways/ams-1/tls", (home / "alice.new-token").read_text().strip()
    for pod in map(node.__getitem__, GATEWAYS):
        serves(f"http://{pod.address}:9292", new_token, first)
        assert request(f"http://{pod.address}:9292/v2/images", token)[0] == 401
        until(lambda: certificate_at(pod.address, 9293, tls) == certificate_in(tls / "cert.pem"))  # noqa: B023
    assert len(node.pods) == started

    until(lambda: status_of(node["ams-gateway-0"])["copies_missing"] == 0)
    guide.run("kubernetes.md", "A volume is lost")
    all_ready(node, PEERS + GATEWAYS)
    assert "hub-registry-0 has rejoined" in node["hub-registry-0"].process.log.read_text()
    until(lambda: status_of(node["ams-gateway-0"])["copies_missing"] == 0)
    serves(f"http://{node['ams-gateway-0'].address}:9292", new_token, first)
    third = upload(AMS, new_token)
    serves(FRA, token, third)
    guide.sh("raftreg verify --config cluster")

    started = len(node.pods)
    guide.run("kubernetes.md", "Upgrade, or change a setting")
    assert [pod.name for pod in node.pods[started:]] == PEERS[::-1]
    assert all(node[name].process.log.read_text().startswith("{") for name in PEERS)

    guide.run("kubernetes.md", "Grow a zone")
    until(lambda: status_of(node["fra-gateway-1"])["copies_missing"] == 0)
    serves(f"http://{node['fra-gateway-2'].address}:9292", token, second)

    guide.sh("kubectl exec hub-registry-1 -- raftreg backup create /tmp/backup")
    guide.sh("kubectl exec hub-registry-1 -- cat /tmp/backup >registry.backup")
    fourth = upload(AMS, new_token)
    guide.run("kubernetes.md", "Restore the registry")
    all_ready(node, PEERS)
    for image, _ in (first, second, third, fourth):
        guide.until(f"raftreg image show {image} --config cluster")
    serves(FRA, token, upload(AMS, new_token))
    # After a restore, clients also try the addresses that the peers have for each other.
    network.forgive([f"{name}.hub-registry.hub.svc.cluster.local" for name in PEERS])

    # SIGTERM also ends the pods that only sleep, and those that it meets during their start.
    assert [pod.directory.name for pod in node.pods if pod.was_killed] == []
    assert {pod.process.exit_status for pod in node.pods} == {None, 0, 128 + signal.SIGTERM}
    serving = [pod for pod in node.pods if any(status for status, _ in pod.answers.get("livenessProbe", ()))]
    assert [pod.directory.name for pod in serving if pod.process.exit_status] == []
    assert {status for pod in serving for status, _ in pod.answers["livenessProbe"]} == {0, 200}


@pytest.mark.release
@pytest.mark.needs("pods")
def test_probes_and_budget_of_a_zone_that_waits_is_cut_off_and_loses_its_majority(guide, kubernetes, node):
    home = guide.path("/root")
    guide.run("kubernetes.md", "Install the registry", "Install a zone")
    kubernetes.kubectl("config", "use-context", "ams")
    token = (home / "alice.token").read_text().strip()
    first = upload(AMS, token)

    def upgrade(*values, **options):
        return kubernetes.helm("upgrade", "ams", CHART, values=[example("ams.yaml"), *values], **options)

    def delete(*names):
        kubernetes.kubectl("delete", "pod", *names)

    # Cut off, also through a restart.
    node.unreachable |= {"192.0.2.11", "192.0.2.12", "192.0.2.13"}
    until(lambda: status_of(node["ams-gateway-0"])["state"] == "degraded")
    delete(*GATEWAYS)
    all_ready(node, GATEWAYS)
    second = upload(AMS, token)
    until(lambda: evict(kubernetes, node["ams-gateway-0"]) == 201)
    node.unreachable.clear()
    serves(FRA, token, second)

    # A wrong setting stops at the first pod. No drain takes another one meanwhile.
    before = [node[name] for name in GATEWAYS]
    upgrade({"zone": {"settings": {"cache": {"bandwith": 1}}}})
    until(lambda: node["ams-gateway-2"].process.exit_status == 2)
    assert "cache.bandwith is not a known key" in node["ams-gateway-2"].process.log.read_text()
    until(lambda: evict(kubernetes, node["ams-gateway-0"]) == 429)
    serves(AMS, token, first)
    kubernetes.helm("rollback", "ams")
    all_ready(node, GATEWAYS)
    assert [node[name] for name in GATEWAYS[:2]] == before[:2]

    # Two volumes are lost: one gateway has no majority, and two wait for it. All are alive, and none is ready.
    until(lambda: status_of(node["ams-gateway-0"])["copies_missing"] == 0)
    kubernetes.kubectl("delete", "pvc", "--wait=false", *(f"data-{name}" for name in GATEWAYS[1:]))
    delete(*GATEWAYS[1:])
    until(lambda: not any(node[name].is_deleted or node[name].is_ready for name in GATEWAYS))
    for pod in map(node.__getitem__, GATEWAYS):
        until(lambda: (pod.probe("livenessProbe")[0], pod.probe("readinessProbe")[0]) == (200, 503))  # noqa: B023
    until(lambda: request(f"{AMS}/v2/images", token)[0] == 0)

    guide.run("kubernetes.md", "A zone has lost its majority")
    all_ready(node, GATEWAYS)
    assert {first[0], second[0]} <= {one["id"] for one in json.loads(request(f"{AMS}/v2/images", token)[1])["images"]}
    serves(FRA, token, upload(AMS, token))


@pytest.mark.release
@pytest.mark.needs("pods")
def test_a_group_grows_to_five_and_changes_that_would_break_a_cluster_are_refused(guide, kubernetes, node):
    home = guide.path("/root")
    guide.run("kubernetes.md", "Install the registry", "Install a zone")
    token = (home / "alice.token").read_text().strip()
    image = upload(AMS, token)

    def upgrade(release, *values, **options):
        kubernetes.kubectl("config", "use-context", release)
        return kubernetes.helm("upgrade", release, CHART, values=[example(f"{release}.yaml"), *values], **options)

    five = {"registry": {"peers": 5, "peerServices": []}}
    assert "registry.peers can't be changed: set it to 3 again" in upgrade("hub", five, fails=True)
    assert "can't become a single gateway" in upgrade("ams", {"zone": {"gateways": 1}}, fails=True)

    upgrade("ams", {"zone": {"gateways": 5}})
    until(lambda: {"ams-gateway-3", "ams-gateway-4"} <= {pod.name for pod in node.pods})
    until(lambda: "is not a peer of the running group" in node["ams-gateway-4"].probe("readinessProbe")[1])
    for name in GATEWAYS[::-1]:
        kubernetes.kubectl("delete", "pod", "--ignore-not-found", name)
        all_ready(node, [name])
    kubernetes.kubectl("rollout", "status", "statefulset/ams-gateway")
    serves(f"http://{node['ams-gateway-4'].address}:9292", token, image)
    assert "run `zonegw peer remove ams-gateway-3`" in upgrade("ams", fails=True)

    guide.run("kubernetes.md", "Shrink a zone")
    peers = json.loads(node["ams-gateway-0"].exec("zonegw", "peer", "list", "--json").stdout)["peers"]
    assert sorted(peers) == GATEWAYS
    serves(AMS, token, image, upload(AMS, token))

    guide.sh("kubectl create secret generic ams-gateway-group --from-file cluster -o yaml --dry-run=client >wrong")
    guide.sh("kubectl replace -f wrong")
    assert "has the authority of the whole cluster" in upgrade("ams", fails=True)


@pytest.mark.release
@pytest.mark.needs("pods", "prometheus")
def test_prometheus_reads_the_pods_the_job_logs_in_and_clients_get_a_new_certificate(guide, kubernetes, node):
    """Prometheus runs in a gateway's pod, with the content of the two kinds of objects as its configuration."""
    home = guide.path("/root")
    define_the_kinds_of_prometheus(kubernetes)
    guide.run("kubernetes.md", "Install the registry", "Install a zone")
    kubernetes.kubectl("config", "use-context", "fra")
    login = {"auth_url": "http://192.0.2.20:9292/v3", "user_id": "backup", "password": "x", "project_id": "p"}
    (home / "clouds.yaml").write_text(
        yaml.safe_dump({"clouds": {"backup": {"auth": login, "auth_type": "v3password"}}})
    )
    guide.sh("kubectl create secret generic fra-server-backup --from-file clouds.yaml")
    private_ca.certified(home)
    https = "kubectl create secret tls images-tls --cert server.pem --key server.key"
    guide.sh(https)
    files = {
        f"tls_{name}": f"/etc/zonegw/secrets/images-tls/tls.{end}" for name, end in (("cert", "crt"), ("key", "key"))
    }
    with_tls = {"zone": {"secrets": {"images-tls": ["tls.crt", "tls.key"]}, "settings": {"images": files}}}
    values = [*map(example, ("ams.yaml", "fra.yaml", "operations.yaml")), with_tls]
    kubernetes.helm("upgrade", "fra", CHART, values=values)
    kubernetes.kubectl("rollout", "status", "statefulset/fra-gateway")
    gateway = node["fra-gateway-0"]

    assert certificate_at(gateway.address, 9292, None) == certificate_in(home / "server.pem")
    private_ca.certified(home)
    guide.sh(f"{https} --dry-run=client -o yaml | kubectl replace -f -")
    until(lambda: certificate_at(gateway.address, 9292, None) == certificate_in(home / "server.pem"))

    # What answers at the URL is no Keystone.
    kubernetes.kubectl("create", "job", "now", "--from=cronjob/fra-server-backup")
    kubernetes.kubectl("wait", "--for=condition=Failed", "job/now", f"--timeout={WAIT_MAX_S}s")
    assert node.pods[-1].process.exit_status == 1
    assert any("/v3/auth/tokens" in node[name].process.log.read_text() for name in GATEWAYS)

    def spec(name):
        return json.loads(kubernetes.kubectl("get", name, "--output=json"))["spec"]

    job = {"job_name": "of the operator", "static_configs": spec("scrapeconfig/fra-gateway")["staticConfigs"]}
    every = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    settings = {"global": every, "rule_files": ["rules"], "scrape_configs": [job]}
    (gateway.directory / "tmp/settings").write_text(json.dumps(settings))
    (gateway.directory / "tmp/rules").write_text(json.dumps(spec("prometheusrule/fra-rules")))
    shutil.copy(shutil.which("prometheus"), gateway.directory / "tmp/prometheus")
    gateway.exec("sh", "-c", "cd /tmp; ./prometheus --config.file=settings --storage.tsdb.path=data >log 2>&1 &")
    node.unreachable |= {"192.0.2.11", "192.0.2.12", "192.0.2.13"}

    def alerts():
        status, body = request(f"http://{gateway.address}:9090/api/v1/alerts", "")
        return [alert["labels"] for alert in json.loads(body)["data"]["alerts"]] if status == 200 else []

    until(lambda: {"alertname": "ZoneDegraded", "severity": "warning", "zone": "fra"} in alerts())
    up = json.loads(request(f"http://{gateway.address}:9090/api/v1/query?query=up", "")[1])["data"]["result"]
    assert [(one["metric"]["job"], one["metric"]["zone"], one["value"][1]) for one in up] == [("zonegw", "fra", "1")]
