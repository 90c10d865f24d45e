"""A user of the Images API on a node, who keeps a copy of every acknowledged upload."""

from __future__ import annotations

import json
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from ops.soak.containers.node import Shell
from ops.soak.containers.pods import pod_address

AUTHORITIES = "images-authorities.pem"


@dataclass(frozen=True)
class Tenant:
    """A client of the zone at `url`, or only of its gateway `pod`. Methods raise ProcessError.

    The tenants of one shell share the copies, and trust the authorities in its file AUTHORITIES.
    """

    shell: Shell
    url: str
    pod: str = ""
    token_file: str = "alice.token"

    @property
    def curl(self) -> str:
        """A command that lists the images. A path or options may follow."""
        options = f'-sSf -m 60 -H "X-Auth-Token: $(<{self.token_file})"'
        if self.url.startswith("https:"):
            options += f" --cacert {AUTHORITIES}"
        if self.pod:
            options += f" --connect-to ::{pod_address(self.shell, self.pod)}:"
        return f"curl {options} {self.url}/v2/images"

    def upload(self) -> None:
        """Wait until the zone serves, and upload one image."""
        self.shell.until(f"{self.curl} -o /dev/null")
        self._upload()

    def upload_during(self, work: Callable[[], object]) -> None:
        """Upload images while `work` runs. No request is repeated, and none may fail."""
        ended = threading.Event()

        def load() -> None:
            while not ended.wait(0.5):
                self._upload()

        with ThreadPoolExecutor(1) as pool:
            loading = pool.submit(load)
            try:
                work()
            finally:
                ended.set()
            loading.result()

    def verify_downloads(self) -> None:
        """Wait until the zone serves the right bytes of all acknowledged uploads."""
        self.shell.until(f"for file in uploads/*; do {self.curl}/${{file#*/}}/file | cmp - $file; done")

    def _upload(self) -> None:
        image = str(uuid.uuid4())
        fields = json.dumps({"id": image, "disk_format": "raw", "container_format": "bare"})
        # Random first bytes could be taken for another disk format.
        self.shell.sh(f"""
            head -qc 100000 /dev/zero /dev/urandom >{image}
            {self.curl} --json '{fields}' -o /dev/null
            {self.curl}/{image}/file -T {image} -H 'Content-Type: application/octet-stream'
            mkdir -p uploads; mv {image} uploads""")
