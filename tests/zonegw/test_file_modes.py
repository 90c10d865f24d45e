"""What a gateway writes can be read by its own user only."""

import json
import subprocess
import sys
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from tests.harness.gateway import plain_tokens, settings


@pytest.mark.slow
def test_files_of_a_gateway_are_private_whatever_the_umask(tmp_path: Path) -> None:
    settings(tmp_path)
    config, log = tmp_path / "zonegw.toml", tmp_path / "log"
    command = [sys.executable, "-m", "zonegw.cli.main", "serve", "--config", str(config)]
    with log.open("w") as errors:
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors, text=True, umask=0o022)
    try:
        assert process.stdout is not None
        url = process.stdout.readline().split()[-1]
        headers = {"X-Auth-Token": plain_tokens(tmp_path)["alice"], "Content-Type": "application/json"}
        body = json.dumps({"name": "x", "disk_format": "raw", "container_format": "bare"}).encode()
        with urlopen(Request(f"{url}/v2/images", body, headers), timeout=20) as answer:
            image = json.load(answer)
        headers["Content-Type"] = "application/octet-stream"
        upload = Request(f"{url}{image['file']}", b"data of a tenant", headers, method="PUT")
        with urlopen(upload, timeout=20) as answer:
            assert answer.status == 204
        json_type = headers | {"Content-Type": "application/json"}
        with urlopen(Request(f"{url}/v2/images", body, json_type), timeout=20) as answer:
            staged = json.load(answer)
        upload = Request(f"{url}{staged['self']}/stage", b"staged data", headers, method="PUT")
        with urlopen(upload, timeout=20) as answer:
            assert answer.status == 204
    finally:
        process.terminate()
        process.wait(20)
    written = [path for path in (tmp_path / "data").rglob("*") if not path.is_socket()]
    contents = {path.read_bytes() for path in written if path.is_file() and path.stat().st_size < 100}
    assert {b"data of a tenant", b"staged data"} <= contents
    assert [path for path in written if path.stat().st_mode & 0o077] == []
