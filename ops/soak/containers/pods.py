"""Common tasks of an operator of the Helm chart. All functions raise ProcessError."""

from __future__ import annotations

import json
from collections.abc import Callable

import yaml

from chaos.cluster.processes import ProcessError
from ops.dev.guide_pages import blocks_of, chart_example
from ops.soak.containers.node import Shell

GATEWAYS = ("ams-gateway-0", "ams-gateway-1", "ams-gateway-2")
# A single `kubectl delete` of several pods can wait forever for one that has already been replaced.
DELETE_EACH = "xargs -P9 -n1 kubectl delete --ignore-not-found"


def follow(shell: Shell, heading: str, before_block: Callable[[], None] = lambda: None) -> None:
    """Run the commands of a section of kubernetes.md."""
    blocks = [block for block in blocks_of("kubernetes.md") if heading in block.headings and block.language == "sh"]
    if not blocks:
        raise ProcessError(f"kubernetes.md has no commands below the heading {heading!r}")
    for block in blocks:
        before_block()
        shell.sh(block.text)


def for_one_node(text: str) -> str:
    """Return a file of Helm values with the two changes that let all pods fit on one small node."""
    values = yaml.safe_load(text) | {"spreadOverNodes": False}
    for part in ("registry", "zone"):
        values.setdefault(part, {})["resources"] = {"requests": {"cpu": "50m"}}
    return json.dumps(values)


def write_examples(shell: Shell) -> None:
    """Write the guide's files of values."""
    for name in ("hub.yaml", "ams.yaml", "fra.yaml", "production.yaml", "operations.yaml", "restrictions.yaml"):
        shell.path(name).write_text(for_one_node(chart_example(name)))


def wait_ready(shell: Shell, *contexts: str) -> None:
    """Wait until each StatefulSet has all its pods, ready and of its newest revision."""
    is_ready = ".status.observedGeneration == .metadata.generation"
    is_ready += " and .status.readyReplicas == .spec.replicas and .status.updatedReplicas == .spec.replicas"
    for context in contexts:
        shell.until(f"kubectl --context {context} get statefulsets -o json | jq -e 'all(.items[]; {is_ready})'")


def pod_address(shell: Shell, pod: str) -> str:
    """Return the IP address of a pod. The pod's name must begin with that of its kubectl context."""
    return shell.sh(f"kubectl --context {pod.partition('-')[0]} get pod {pod} -o jsonpath={{.status.podIP}}")


def wait_for_status(shell: Shell, gateway: str, condition: str) -> None:
    """Wait until a gateway's status meets a condition of jq."""
    shell.until(f"curl -sS -m 20 {pod_address(shell, gateway)}:9294/zonegw/v1/status | jq -e '{condition}'")


def container_ids_command(*gateways: str) -> str:
    """Return a command whose output changes when one of these gateways of ams restarts."""
    return f"kubectl --context ams get pod {' '.join(gateways)} -o jsonpath={{..containerID}}"
