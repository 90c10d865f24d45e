"""Runs Helm without a Kubernetes cluster."""

import os
import subprocess

import yaml

from chaos.checkout import ROOT
from ops.dev.guide_pages import chart_example

CHART = ROOT / "ops" / "helm"
HUB, AMS, FRA, PRODUCTION, OPERATIONS = (
    chart_example(f"{name}.yaml") for name in ("hub", "ams", "fra", "production", "operations")
)


def helm(directory, *arguments, values=(), fails=False):
    """Run Helm and return its output, or its errors if it `fails` as expected.

    Each of `values` is the content of a values file, as a string or as data.
    """
    command = ["helm", *map(str, arguments)]
    for number, content in enumerate(values):
        file = directory / f"values-{number}.yaml"
        file.write_text(content if isinstance(content, str) else yaml.safe_dump(content))
        command += ["--values", file]
    env = {"PATH": os.environ["PATH"], "HOME": str(directory), "KUBECONFIG": os.devnull}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert bool(done.returncode) == fails, done.stdout + done.stderr
    return done.stderr if fails else done.stdout


def rendered(directory, *values, chart=CHART):
    """Render the chart as the release `r`, and return its objects by KIND/NAME."""
    text = helm(directory, "template", "r", chart, "--namespace", "n", values=values)
    return {f"{manifest['kind']}/{manifest['metadata']['name']}": manifest for manifest in yaml.safe_load_all(text)}
