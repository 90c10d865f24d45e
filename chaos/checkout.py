"""The directories and the commit of the Git checkout from which this code runs."""

import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
# Clusters, caches and reports; ignored by git.
RUN_DIR = ROOT / ".run"


def commit() -> str:
    """Return `git describe --always --dirty` for the current directory; "unknown" if that fails."""
    if shutil.which("git") is None:
        return "unknown"
    described = subprocess.run(["git", "describe", "--always", "--dirty"], capture_output=True, text=True, check=False)
    return described.stdout.strip() or "unknown"
