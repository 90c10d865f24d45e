"""The units work with the oldest systemd that the manual names, which ignores settings that it doesn't know."""

import os
import re
import subprocess

import pytest

from chaos.checkout import ROOT

OLDEST = 247
# Check in systemd's NEWS that OLDEST has a specifier or a setting before you add it here.
SPECIFIERS = set("in%")
SETTINGS = """
After CapabilityBoundingSet Description Documentation DynamicUser Environment EnvironmentFile ExecReload ExecStart
ExecStartPre InaccessiblePaths KillMode LimitNOFILE LoadCredential LockPersonality LogsDirectory LogsDirectoryMode
MemoryDenyWriteExecute NoNewPrivileges OnCalendar Persistent PrivateDevices PrivateTmp ProtectClock ProtectControlGroups
ProtectHome ProtectHostname ProtectKernelLogs ProtectKernelModules ProtectKernelTunables ProtectProc ProtectSystem
RandomizedDelaySec ReadWritePaths RemoveIPC RequiresMountsFor Restart RestartPreventExitStatus RestartSec
RestrictAddressFamilies RestrictNamespaces RestrictRealtime RestrictSUIDSGID SetCredential StartLimitIntervalSec
StateDirectory StateDirectoryMode SuccessExitStatus SyslogIdentifier SystemCallArchitectures SystemCallErrorNumber
SystemCallFilter TimeoutStartSec TimeoutStopSec Type UMask User WantedBy Wants
""".split()  # noqa: SIM905
UNITS = ROOT / "ops/deploy/systemd"
TEMPLATES = [path for path in (ROOT / "ops/ansible").rglob("*.j2") if "[Service]" in path.read_text()]


@pytest.mark.parametrize("unit", sorted([*UNITS.iterdir(), *TEMPLATES]), ids=lambda unit: unit.name)
def test_a_unit_has_only_settings_and_specifiers_of_the_oldest_systemd(unit):
    text = re.sub(r"(?m)^#.*|{{.*?}}|{%.*?%}", "", unit.read_text())
    assert set(re.findall(r"(?m)^(\w+)=", text)) - set(SETTINGS) == set()
    assert set(re.findall(r"%(.)", text)) - SPECIFIERS == set()


def test_the_manual_names_the_oldest_systemd():
    assert f"systemd {OLDEST} or later" in (ROOT / "docs/guide/install.md").read_text()


@pytest.mark.needs("systemd-analyze")
def test_the_backups_login_is_where_systemd_puts_the_credential(tmp_path):
    unit = UNITS / "zonegw-server-backup.service"
    (name,) = re.findall(r"(?m)^LoadCredential=(.*):.*clouds.yaml", unit.read_text())
    copy = tmp_path / unit.name
    copy.write_text(
        re.sub(r"ExecStart=\S+", "ExecStart=/bin/true", unit.read_text()) + f"Environment=WANTED=%d/{name}\n"
    )
    command = ["systemd-analyze", "verify", "--man=no", copy]
    environment = os.environ | {"SYSTEMD_LOG_LEVEL": "debug"}  # prints the parsed unit
    printed = subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout
    variables = dict(re.findall(r"Environment: (\w+)=(.*)", printed))
    if "WANTED" not in variables and "OS_CLOUD" in variables:
        pytest.skip("this systemd is older than 251, and has no specifier to compare with")
    assert variables["OS_CLIENT_CONFIG_FILE"] == variables["WANTED"]
