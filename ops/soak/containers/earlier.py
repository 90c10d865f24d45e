"""A Helm release with one peer and a group. It begins with the previous version's chart, values and image.

It has a namespace of its own, but the name and the context `ams`, so that the guide's commands apply to it.
"""

from __future__ import annotations

import json

import yaml

from ops.dev.guide_pages import chart_example
from ops.package.image import names_of
from ops.soak.containers.node import Shell
from ops.soak.containers.pods import (
    DELETE_EACH,
    GATEWAYS,
    follow,
    for_one_node,
    wait_for_status,
    wait_ready,
)
from ops.soak.containers.tenant import AUTHORITIES, Tenant

IMAGES = "http://192.0.2.40:9292"
LON = "https://192.0.2.50:9292"
_UPGRADE = "helm upgrade ams ops/helm --values ams.yaml"
# The Secrets have more than the pods need, as those of a careless operator.
_SECRETS = """
kubectl config set-context ams --namespace earlier; kubectl config use-context ams
raftreg init cluster --declared --peer ams-registry-0=ams-registry-0:9590,ams-registry-0:9591
raftreg certificate add cluster --gateway ams-1=ams
zonegw group authority group
zonegw token create --file tokens.json --user alice --project demo >alice.token
kubectl create secret generic ams-registry-0-tls --from-file cluster/ams-registry-0/tls,cluster/ca.key
kubectl create secret generic ams-gateway-tls --from-file cluster/gateways/ams-1/tls,cluster/ca.key
kubectl create secret generic ams-gateway-group --from-file group
kubectl create secret generic tokens --from-file tokens.json
"""
_SECRETS_OF_LON = f"""
raftreg certificate add cluster --gateway lon-1=lon
zonegw certificate create images --name 192.0.2.50; cp images/images-ca.pem {AUTHORITIES}
kubectl create secret generic lon-gateway-tls --from-file cluster/gateways/lon-1/tls
kubectl create secret generic images-tls --from-file images/images.pem
kubectl create secret generic ams-operator-tls --from-file cluster/clients/operator/tls
"""
_BACKUP = {"name": "backup-of-the-project-demo", "image_type": "backup"}


def upgrade_the_chart(shell: Shell) -> None:
    """Install the previous release, and upgrade its chart but not its image.

    The first upgrade uses `--reuse-values`, which also keeps the earlier chart's defaults.
    """
    tag = names_of(*shell.path("release").glob("*.deb"))[0].partition(":")[2]
    shell.sh(f"podman push --quiet raftreg:{tag} containers.example/raftreg:{tag}")
    example = chart_example("ams.yaml", shell.path("release/source/docs/guide"))
    values = yaml.safe_load(example.replace("192.0.2.2", "192.0.2.4")) | {"registry": {"enabled": True, "peers": 1}}
    del values["zone"]["registryEndpoints"]
    shell.path("ams.yaml").write_text(for_one_node(json.dumps(values)))
    shell.sh(_SECRETS)
    shell.sh(f"helm install ams release/source/ops/helm --values ams.yaml --set image.tag={tag} --wait --timeout 10m")
    Tenant(shell, IMAGES).upload()
    shell.sh("helm upgrade ams ops/helm --reuse-values; kubectl rollout status statefulset/ams-registry")
    shell.until("kubectl exec ams-registry-0 -- sh -c 'raftreg backup verify /var/lib/raftreg/backups/*.backup'")
    shell.sh(f"{_UPGRADE} --set image.tag={tag} --wait --timeout 10m")
    Tenant(shell, IMAGES).verify_downloads()
    shell.expect("kubectl exec ams-registry-0 -- find /etc/raftreg -name ca.key", "")
    shell.expect("kubectl exec ams-gateway-0 -- find /etc/zonegw/tls -name ca.key", "")


def upgrade_the_image(shell: Shell) -> None:
    follow(shell, "Push the image")
    tenant = Tenant(shell, IMAGES)
    tenant.upload_during(lambda: shell.sh(f"{_UPGRADE} --wait --timeout 10m"))
    shell.expect("kubectl exec ams-gateway-0 -- zonegw --version", shell.sh("zonegw --version"))
    tenant.verify_downloads()


def add_a_zone(shell: Shell) -> None:
    """Install the zone *lon* from the values of *ams*. It needs TLS and its projects, and gets no backup of another."""
    backup = shell.sh(f"{Tenant(shell, IMAGES).curl} --json '{json.dumps(_BACKUP)}' | jq -r .id")
    registry = "https://ams-registry-0:9591"
    zone = yaml.safe_load(chart_example("fra.yaml").replace("192.0.2.3", "192.0.2.5").replace("fra", "lon"))["zone"]
    values = {"registry": {"enabled": False}, "zone": zone | {"registryEndpoints": [registry]}}
    shell.path("lon.yaml").write_text(json.dumps(values))
    shell.sh(_SECRETS_OF_LON)
    release = "lon ops/helm --values ams.yaml,lon.yaml"
    shell.expect_refusal(f"helm install {release}", "the zone needs a certificate")
    release += " --set 'zone.secrets.images-tls={images.pem}'"
    release += " --set zone.settings.images.tls_cert=/etc/zonegw/secrets/images-tls/images.pem"
    for command in ("install", "upgrade"):
        shell.expect_refusal(f"helm {command} {release} >&2", "raftreg zone add lon --all-projects")
        shell.expect_refusal("kubectl get statefulset lon-gateway", "NotFound")

    lists = {"lon": {"projects": ["shop"], "register": True}}
    shell.sh(f"{_UPGRADE} --set-json 'registry.restrictions={json.dumps(lists)}'")
    shell.sh(f"helm upgrade {release} --wait --timeout 10m")
    connection = f"--tls /etc/zonegw/tls --endpoint {registry}"
    projects = f"raftreg zone list {connection} --json | jq -c '.zones | map_values(.restriction.projects)'"
    shell.expect(f"kubectl exec ams-gateway-0 -- {projects}", '{"ams":null,"lon":["shop"]}')
    for reading in (f"raftreg image show {backup} {connection}", f"grep -rqa {_BACKUP['name']} /var/lib/zonegw"):
        shell.sh(f"kubectl exec ams-gateway-0 -- {reading}")
        shell.expect_refusal(f"kubectl exec lon-gateway-0 -- {reading}", "exit code 1")
    shell.until(f"curl -sSf -m 10 --cacert {AUTHORITIES} {LON}/healthcheck")
    shell.expect_refusal(f"{Tenant(shell, LON).curl}/{backup}", "error: 404")
    shell.sh("helm uninstall lon --wait")


def grow_and_shrink(shell: Shell) -> None:
    shell.sh(f"{_UPGRADE} --set zone.gateways=5")
    shell.until("kubectl exec ams-gateway-4 -- curl -s 127.0.0.1:9294/readyz | grep 'not a peer of the running group'")
    for gateway in reversed(GATEWAYS):
        shell.sh(f"kubectl delete pod --ignore-not-found {gateway}")
        shell.until(f"kubectl wait --for condition=Ready pod/{gateway}")
    wait_ready(shell, "ams")
    Tenant(shell, IMAGES, "ams-gateway-4").verify_downloads()
    shell.expect_refusal(_UPGRADE, "run `zonegw peer remove ams-gateway-3`")
    follow(shell, "Shrink a zone", lambda: wait_for_status(shell, GATEWAYS[0], ".copies_missing == 0"))
    shell.expect("kubectl exec ams-gateway-0 -- zonegw peer list --json | jq -r '.peers | keys[]'", "\n".join(GATEWAYS))
    Tenant(shell, IMAGES).verify_downloads()


def lose_the_majority(shell: Shell) -> None:
    """Delete the volumes of two gateways, and recover the zone as the guide says.

    Until then, all gateways are alive and none is ready. Some image data were only on the lost volumes.
    """
    tenant = Tenant(shell, IMAGES)
    wait_for_status(shell, GATEWAYS[0], ".copies_missing == 0")
    shell.sh("kubectl delete pvc --wait=false data-ams-gateway-{1,2}")
    shell.sh(f"echo pod/ams-gateway-1 pod/ams-gateway-2 | {DELETE_EACH}")
    probes = "curl -s -o /dev/null -w %{http_code}, '127.0.0.1:9294/{livez,readyz}'"
    for gateway in GATEWAYS:
        shell.until(f"kubectl exec {gateway} -- {probes} | grep 200,503")
    shell.until(f"! curl -s -m 5 {IMAGES}")
    follow(shell, "A zone has lost its majority")
    wait_ready(shell, "ams")
    tenant.upload()
    shell.sh(f"for image in $(ls uploads); do {tenant.curl}/$image -o /dev/null; done")


def refuse_breaking_changes(shell: Shell) -> None:
    shell.expect_refusal(f"{_UPGRADE} --set registry.peers=3", "registry.peers can't be changed: set it to 1 again")
    shell.expect_refusal(f"{_UPGRADE} --set zone.gateways=1", "can't become a single gateway")
    wrong = "kubectl create secret generic ams-gateway-group --from-file cluster --dry-run=client -o yaml"
    shell.expect_refusal(f"{wrong} | kubectl replace -f -; {_UPGRADE}", "has the authority of the whole cluster")


STEPS = (upgrade_the_chart, upgrade_the_image, add_a_zone, grow_and_shrink, lose_the_majority, refuse_breaking_changes)
