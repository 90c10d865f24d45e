"""Runs Ansible's programs from their own environment."""

import os
import subprocess
import sys
from pathlib import Path

from ops.dev import setup

# A password with characters that are special to shells, Jinja and configuration files.
AWKWARD = """pa$HOME "w' {{ o }} \\r #%d: é\U0001f511"""


def ansible(directory, program, *arguments, cwd=None):
    """Run one of Ansible's programs with `directory` as its home, and return the completed process."""
    programs = [str(setup.ANSIBLE.path / "bin"), str(Path(sys.executable).parent), os.environ["PATH"]]
    env = os.environ | {
        "PATH": os.pathsep.join(programs), "HOME": str(directory), "ANSIBLE_COLLECTIONS_PATH": str(directory),
        "LC_ALL": "C.UTF-8", "OS_PASSWORD": AWKWARD,
    }  # fmt: skip
    return subprocess.run(
        [setup.ANSIBLE.command(program), *arguments], cwd=cwd or directory, env=env, stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, encoding="utf-8", check=False,
    )  # fmt: skip
