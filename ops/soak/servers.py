"""Single server processes for measured runs, such as a gateway without a registry."""

from __future__ import annotations

import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from chaos.cluster.ports import Reservation
from chaos.cluster.processes import Process, python_command, wait_until
from zonegw.config import gateway as config

CONFIG = "zonegw.toml"
START_MAX_S = 60.0
# No server listens there.
NOWHERE = "http://127.0.0.1:1"


@contextmanager
def serving(base: Path, name: str, port: Reservation, module: str, *arguments: object) -> Iterator[tuple[str, Process]]:
    """Run a module that serves HTTP on `port`; yields its URL and process once it responds."""
    process = Process(name, python_command(module, *arguments), log=base / f"{name}.log")
    url = f"http://{port.address}"
    process.start()
    try:
        if not wait_until(partial(_responds, url), START_MAX_S):
            raise RuntimeError(process.ending())
        yield url, process
    finally:
        process.stop()
        port.release()


@contextmanager
def gateway(base: Path, **options: Any) -> Iterator[tuple[str, Process]]:
    """Run a gateway without a registry on the data in `base`; `options` are for `config.render`."""
    port = Reservation()
    write_config(base, port.address, **options)
    with serving(base, "gateway", port, "zonegw.cli.main", "serve", "--config", base / CONFIG) as served:
        yield served


def write_config(base: Path, listen: str, **options: Any) -> None:
    """Write the configuration of a gateway whose registry does not exist."""
    fixed = {"zone": "zone0", "gateway": "soak-1", "data_dir": "data", "endpoints": [NOWHERE]}
    (base / CONFIG).write_text(config.render(listen=listen, **{**fixed, **options}), encoding="utf-8")


def _responds(url: str) -> bool:
    try:
        urllib.request.urlopen(f"{url}/healthcheck", timeout=START_MAX_S).close()
    except urllib.error.HTTPError:
        return True
    except OSError:
        return False
    return True
