"""Checks the Helm values that can't run on one node, with a dry run at the API server."""

from __future__ import annotations

import json

from ops.soak.containers.node import Shell
from ops.soak.containers.pods import write_examples

_PODS = {
    "nodeSelector": {"disk": "fast"}, "tolerations": [{"operator": "Exists"}], "priorityClassName": "high",
    "podAnnotations": {"a": "b"}, "env": [{"name": "A", "value": "b"}], "storage": {"className": "local"},
    "volumes": [{"name": "nfs", "persistentVolumeClaim": {"claimName": "nfs"}}], "maintenance": True,
    "volumeMounts": [{"name": "nfs", "mountPath": "/srv"}],
}  # fmt: skip
_SERVICE = {"type": "NodePort", "nodePort": 30591, "annotations": {"a": "b"}, "externalTrafficPolicy": "Local"}


def admit_all_objects(shell: Shell) -> None:
    """Check that Kubernetes admits the chart's objects with these values, and refuses a hostPath.

    Raises ProcessError.
    """
    write_examples(shell)
    registry = _PODS | {"peers": 1, "peerServices": [], "service": _SERVICE}
    registry |= {"restrictions": {"fra": {"projects": ["demo"]}}}
    shell.sh(_dry_run({"spreadOverNodes": True}))
    shell.sh(_dry_run({"registry": registry, "zone": _PODS | {"gateways": 5}, "image": {"pullSecrets": ["pull"]}}))
    of_the_node = {"zone": {"volumes": [{"name": "node", "hostPath": {"path": "/srv"}}]}}
    shell.expect_refusal(_dry_run(of_the_node), 'would violate PodSecurity "restricted')


def _dry_run(values: object) -> str:
    """Return the command for a dry run with `values`. Its Helm release has the longest name that the chart accepts."""
    return f"""echo '{json.dumps(values)}' |
        helm template {"x" * 38} ops/helm --values hub.yaml,ams.yaml,production.yaml,operations.yaml,- |
        kubectl apply --dry-run=server --validate=strict --warnings-as-errors -f -"""
