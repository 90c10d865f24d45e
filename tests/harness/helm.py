"""Helm, without a cluster."""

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
    """The output of Helm, or its errors if it `fails`. Each of `values` is a file's text, or its data."""
    command = ["helm", *map(str, arguments)]
    for number, one in enumerate(values):
        file = directory / f"values-{number}.yaml"
        file.write_text(one if isinstance(one, str) else yaml.safe_dump(one))
        command += ["--values", file]
    env = {"PATH": os.environ["PATH"], "HOME": str(directory), "KUBECONFIG": os.devnull}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert bool(done.returncode) == fails, done.stdout + done.stderr
    return done.stderr if fails else done.stdout


def rendered(directory, *values, chart=CHART):
    """The objects of the release `r`, by KIND/NAME."""
    text = helm(directory, "template", "r", chart, "--namespace", "n", values=values)
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in yaml.safe_load_all(text)}
