"""The cloud of kubernetes.md, from its installation to its disasters. Each step builds on those before it."""

from __future__ import annotations

import json

from ops.soak.containers.node import Shell
from ops.soak.containers.pods import (
    DELETE_EACH,
    GATEWAYS,
    container_ids_command,
    follow,
    pod_address,
    wait_for_status,
    wait_ready,
    write_examples,
)
from ops.soak.containers.tenant import AUTHORITIES, Tenant

AMS = "https://192.0.2.20:9292"
FRA = "https://192.0.2.30:9292"
_UPGRADE_AMS = "helm --kube-context ams upgrade ams ops/helm --values ams.yaml"
# With -A it partitions the zones from the registry's Services, and with -D it heals.
_PARTITION = "iptables -t raw {} PREROUTING -d 192.0.2.11,192.0.2.12,192.0.2.13 -j DROP"
_DRAIN = """echo '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "ams-gateway-0"}}' |
    kubectl create --raw '/api/v1/namespaces/ams/pods/ams-gateway-0/eviction?dryRun=All' -f -"""


def install(shell: Shell) -> None:
    write_examples(shell)
    follow(shell, "Push the image")
    follow(shell, "Install the registry")
    follow(shell, "Install a zone")
    follow(shell, "Add a further zone")
    shell.sh(f"cat {{ams,fra}}-images/images-ca.pem >{AUTHORITIES}")
    _check_nothing_is_lost(shell)
    # A container has its own user and key, and can't change the image or its configuration.
    peer = "kubectl --context hub exec hub-registry-1 --"
    shell.expect(f"{peer} id -u", "9590")
    shell.sh(f"{peer} grep -rh -A9 'BEGIN.*PRIVATE KEY' /etc/raftreg | cmp - cluster/hub-registry-1/tls/key.pem")
    for directory in ("/var/tmp", "/etc/raftreg/config", "/etc/raftreg/certificates"):
        shell.expect_refusal(f"{peer} touch {directory}/file", "Read-only file system")
    follow(shell, "Back up the registry")


def delete_all_pods(shell: Shell) -> None:
    """Delete all pods while the zones are partitioned. The zones must get ready without the registry."""
    shell.sh(_PARTITION.format("-A"))
    # Without this mode, the kubelet applies fsGroup to all files of a volume again.
    shell.sh("chmod g-s /kubernetes/volumes/*")
    delete = f"kubectl --context % get pods --output name | {DELETE_EACH} --context %"
    shell.sh(f"printf '%s\\n' hub ams fra | xargs -P3 -I% bash -o pipefail -c '{delete}'")
    wait_ready(shell, "hub", "ams", "fra")
    wait_for_status(shell, GATEWAYS[0], '.state == "degraded"')
    Tenant(shell, AMS).upload()
    shell.until(_DRAIN)
    shell.sh(_PARTITION.format("-D"))
    _check_nothing_is_lost(shell)


def lose_a_volume(shell: Shell) -> None:
    wait_for_status(shell, GATEWAYS[0], ".copies_missing == 0")
    follow(shell, "A volume is lost")
    wait_ready(shell, "hub", "ams")
    shell.sh("kubectl --context hub logs hub-registry-0 | grep 'hub-registry-0 has rejoined'")
    wait_for_status(shell, GATEWAYS[0], ".copies_missing == 0")
    Tenant(shell, AMS, GATEWAYS[0]).verify_downloads()
    _check_nothing_is_lost(shell)
    shell.sh("raftreg verify --config cluster")


def upgrade_under_load(shell: Shell) -> None:
    """Restart peers and gateways at the same time, during uploads."""

    def upgrade() -> None:
        shell.sh(f"{_UPGRADE_AMS} --set zone.settings.log.format=json")
        follow(shell, "Upgrade, or change a setting")
        wait_ready(shell, "ams")

    Tenant(shell, AMS).upload_during(upgrade)
    for context, name in (("hub", "hub-registry"), ("ams", "ams-gateway")):
        shell.sh(f"for n in 0 1 2; do kubectl --context {context} logs {name}-$n --tail 1 | jq -e .level; done")
    _check_nothing_is_lost(shell)


def mistype_a_store(shell: Shell) -> None:
    """Roll out a wrong store directory. The rollout must stop at the first pod, and no drain may evict another."""
    others = shell.sh(container_ids_command(*GATEWAYS[:2]))
    stores = json.dumps([{"name": "default", "type": "filesystem", "directory": "/var/lib/zonegw/mistyped"}])
    shell.expect_refusal(
        f"{_UPGRADE_AMS} --set-json 'zone.settings.stores={stores}' --wait --timeout 20s", "UPGRADE FAILED"
    )
    ending = "kubectl --context ams get pod ams-gateway-2 -o jsonpath={..lastState.terminated.message}"
    shell.until(f"{ending} | grep -F 'stores[default]'")
    shell.expect_refusal(_DRAIN, "disruption budget")
    Tenant(shell, AMS).verify_downloads()
    shell.sh("helm --kube-context ams rollback ams")
    wait_ready(shell, "ams")
    shell.expect(container_ids_command(*GATEWAYS[:2]), others)


def rotate_secrets(shell: Shell) -> None:
    before = shell.sh(container_ids_command(*GATEWAYS))
    tls = "cluster/gateways/ams-1/tls"
    follow(shell, "Rotate a Secret")
    shell.sh("kubectl create secret generic tokens --from-file tokens.json --dry-run=client -o yaml >tokens.yaml")
    shell.sh("kubectl --context fra replace -f tokens.yaml; mv alice.token revoked; mv alice.new-token alice.token")
    for gateway in GATEWAYS:
        Tenant(shell, AMS, gateway).upload()
        shell.expect_refusal(Tenant(shell, AMS, gateway, "revoked").curl, "401")
        host = pod_address(shell, gateway)
        _wait_for_certificate(shell, f"{host}:9293 -cert {tls}/cert.pem -key {tls}/key.pem", f"{tls}/cert.pem")
    shell.expect(container_ids_command(*GATEWAYS), before)


def renew_tls_for_clients(shell: Shell) -> None:
    """Replace the certificate of the Images API. Then check that values without it can't turn TLS off."""
    follow(shell, "Renew the certificate of the Images API")
    shell.sh(f"cat fra-images-2/images-ca.pem >>{AUTHORITIES}")
    _wait_for_certificate(shell, FRA.removeprefix("https://"), "fra-images-2/images.pem")
    without = "--values ams.yaml,fra.yaml --set zone.settings.images.tls_cert=null"
    shell.expect_refusal(f"helm upgrade fra ops/helm {without}", "the zone serves HTTPS")


def start_the_cronjob(shell: Shell) -> None:
    """Run the backup job.

    The node has no Keystone, so a gateway logs and refuses the login, which must fail the job.
    """
    login = {"auth_url": f"{AMS}/v3", "user_id": "backup", "password": "x", "project_id": "demo"}
    cloud = {"auth": login, "auth_type": "v3password", "cacert": "/etc/openstack/images-ca.pem"}
    shell.path("clouds.yaml").write_text(json.dumps({"clouds": {"backup": cloud}}))
    shell.sh("""
        helm upgrade fra ops/helm --values ams.yaml,fra.yaml,operations.yaml \\
            --set 'serverBackup.secretKeys={clouds.yaml,images-ca.pem}'
        kubectl create secret generic fra-server-backup --from-file clouds.yaml,ams-images/images-ca.pem
        kubectl create job now --from cronjob/fra-server-backup
        kubectl wait --for condition=Failed job/now --timeout 5m
        kubectl logs job/now
        kubectl --context ams logs --selector app.kubernetes.io/component=gateway --tail -1 | grep /v3/auth/tokens""")
    shell.expect("kubectl get pod --selector job-name=now -o jsonpath={..terminated.exitCode}", "1")


def scrape_and_alert(shell: Shell) -> None:
    """Run Prometheus with the chart's rules and scrape targets, and wait for the alert of a partitioned zone."""
    shell.sh(_PARTITION.format("-A"))
    shell.sh("""
        kubectl get prometheusrule fra-rules -o jsonpath={.spec} >rules.yml
        kubectl get scrapeconfig fra-gateway -o json | jq '{
            global: {scrape_interval: "2s", evaluation_interval: "2s"}, rule_files: ["rules.yml"],
            scrape_configs: [{job_name: "operator", static_configs: .spec.staticConfigs}]}' >prometheus.yml
        podman run --detach --name alerts --network host --dns 10.9.0.1 --volume $PWD:/work --workdir /work \\
            prometheus --config.file prometheus.yml --web.listen-address 127.0.0.1:9091""")
    for query in ('up{job="zonegw",zone="fra"}==1', 'ALERTS{alertname="ZoneDegraded",zone="fra"}'):
        shell.until(f"curl -sSf 127.0.0.1:9091/api/v1/query -d 'query={query}' | jq -e '.data.result[0]'")
    shell.sh(f"podman stop alerts; {_PARTITION.format('-D')}")


def grow_a_single_gateway(shell: Shell) -> None:
    follow(shell, "Grow a zone")
    wait_for_status(shell, "fra-gateway-1", ".copies_missing == 0")
    Tenant(shell, FRA, "fra-gateway-2").verify_downloads()


def restore_the_registry(shell: Shell) -> None:
    """Lose all volumes of the registry, and restore a backup that lacks one upload. No image may be lost, and no ID
    may repeat.
    """
    shell.sh("kubectl --context hub exec hub-registry-1 -- raftreg backup create /tmp/backup")
    shell.sh("kubectl --context hub cp --retries 5 hub-registry-1:/tmp/backup registry.backup")
    Tenant(shell, AMS).upload()
    issued = _allocate(shell)
    _empty_the_registry(shell)
    follow(shell, "Restore the registry")
    wait_ready(shell, "hub")
    shell.sh(f"[ {_allocate(shell)} -gt {issued} ]")
    _check_nothing_is_lost(shell)


def _allocate(shell: Shell) -> int:
    return int(shell.sh("raftreg id allocate --config cluster --json | jq .last"))


def _empty_the_registry(shell: Shell) -> None:
    """Delete the registry's release and volumes, and install it again. Its peers must wait for an operator."""
    shell.sh("""
        kubectl config use-context hub
        helm uninstall hub --wait
        kubectl delete pvc --selector app.kubernetes.io/component=registry
        helm install hub ops/helm --values hub.yaml""")
    for number in range(3):
        shell.until(f"kubectl logs hub-registry-{number} | grep -F 'run `raftreg bootstrap` at hub-registry-0'")
    shell.expect_refusal("kubectl exec hub-registry-0 -- raftreg status", "Don't if this registry has had data")
    shell.expect_refusal("raftreg id allocate --config cluster", "raftreg: ")
    shell.expect("kubectl exec hub-registry-0 -- find /var/lib/raftreg/peer -name data.mdb", "")


def restrict_a_zone(shell: Shell) -> None:
    """Check that the chart's Job restricts a new zone, and that an upgrade without the value keeps the restriction."""
    follow(shell, "Restrict a zone")
    shell.sh("helm upgrade hub ops/helm --values hub.yaml")
    shell.sh("raftreg zone show lon --config cluster --json | jq -e '.restriction.projects | length == 1'")


def _check_nothing_is_lost(shell: Shell) -> None:
    """Upload an image in each zone. Then check that both serve all images, and that the registry lists them."""
    tenants = Tenant(shell, AMS), Tenant(shell, FRA)
    for tenant in tenants:
        tenant.upload()
    for tenant in tenants:
        tenant.verify_downloads()
    listing = "raftreg image list --config cluster --limit 1000 --json >listed"
    shell.until(f"{listing}; for image in $(ls uploads); do grep -q $image listed; done")


def _wait_for_certificate(shell: Shell, server: str, certificate: str) -> None:
    shell.until(f"cmp <(openssl s_client -connect {server} | openssl x509) <(openssl x509 -in {certificate})")


STEPS = (
    install, delete_all_pods, lose_a_volume, upgrade_under_load, mistype_a_store, rotate_secrets, renew_tls_for_clients,
    start_the_cronjob, scrape_and_alert, grow_a_single_gateway, restore_the_registry, restrict_a_zone,
)  # fmt: skip
