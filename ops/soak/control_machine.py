"""The machine that runs the playbooks, among those of `ops.soak.machines`."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from pathlib import Path

from chaos.cluster.processes import ProcessError
from ops.soak.machines import Machines
from ops.soak.outcome import Outcome

CONTROL = "10.0.0.9"
SECRETS = "/root/raftreg-secrets"


class Control:
    """The control machine. Methods raise ProcessError."""

    def __init__(self, site: Machines, package: Path, outcome: Outcome) -> None:
        self.site = site
        self.outcome = outcome
        self.output = ""
        shutil.copy(package, site.path(CONTROL, "/root"))
        self.sh("ANSIBLE_VERBOSITY=3 ANSIBLE_DIFF_ALWAYS=1 ANSIBLE_NOCOLOR=1")

    def sh(self, command: str, status: int | None = 0) -> str:
        output = self.site.sh(CONTROL, command, status=status)
        self.output += output
        return output

    def edit(self, old: str, new: str) -> None:
        """Replace text in the inventory."""
        inventory = self.site.path(CONTROL, "/root/inventory.yml")
        if old not in (text := inventory.read_text(encoding="utf-8")):
            raise ProcessError(f"the inventory lacks {old!r}")
        inventory.write_text(text.replace(old, new), encoding="utf-8")

    def play(self, name: str, options: str = "", *, fails_with: str = "") -> int:
        """Run a playbook, and return the number of its changes. With `fails_with`, it must fail with that text."""
        output = self.sh(f"ansible-playbook -i inventory.yml raftreg.cloud.{name} {options}", 2 if fails_with else 0)
        if fails_with not in output.rpartition("\nTASK [")[2]:
            raise ProcessError(f"{name} did not fail with {fails_with!r}: {output[-1000:]}")
        return sum(map(int, re.findall(r" changed=(\d+) ", output.rpartition("PLAY RECAP")[2])))

    def invocation_ids(self, *addresses: str) -> list[str]:
        """Return each machine's systemd invocation IDs, which change when its peer or gateway restarts."""
        return [self.site.sh(address, "systemctl show -P InvocationID 'raftreg@*' zonegw") for address in addresses]

    def has_gateway_tls(self, address: str) -> bool:
        """Return whether the gateway on a machine accepts TLS at the port behind HAProxy."""
        connecting = f"openssl s_client -connect {address}:9392 </dev/null"
        return "BEGIN CERTIFICATE" in self.site.sh(address, connecting, status=None)

    def require_secrecy(self, *more: str) -> None:
        """Check that no key, password or string in `more` is in the playbooks' output or in a journal."""
        directory = self.site.path(CONTROL, SECRETS)
        keys = [re.search(r"PRIVATE KEY-+\n.*\n(.{20})", file.read_text()) for file in directory.rglob("*.[kp]e[ym]")]
        passwords = [file.read_text() for file in directory.rglob("keystone-password")]
        secrets = [*more, *passwords, *(key[1] for key in keys if key)]
        logs = self.output + "".join(
            self.site.sh(address, "journalctl --no-pager --all") for address in self.site.started
        )
        self.outcome.figures |= {"secrets_sought": len(secrets), "logs_mb": round(len(logs) / 1e6, 1)}
        self.outcome.require(
            not (found := [secret for secret in secrets if secret in logs]), f"the logs have secrets: {found}"
        )


def restrictions(**zones: list[str] | str) -> str:
    """Return the option of ansible-playbook that sets raftreg_restrictions."""
    return f"-e {shlex.quote(json.dumps({'raftreg_restrictions': zones}))}"


def boot(site: Machines, *addresses: str) -> None:
    """Start machines, and fill their apt cache, because the playbook's apt can't leave the private network."""
    for address in addresses:
        site.sh(address, "apt-get install -yqq --download-only --no-install-recommends python3 haproxy")
