"""The Compose file under Podman, from the commands of its header. Idle containers replace Alertmanager and Grafana."""

from __future__ import annotations

import importlib.metadata
import re

from ops.package.image import CONTAINERFILE
from ops.soak.containers.node import Shell
from ops.soak.containers.tenant import AUTHORITIES, Tenant


def follow_header(shell: Shell) -> None:
    """Run the commands in the header of compose.yaml, and check uploads, restarts, backups and lost volumes.

    Raises ProcessError.
    """
    text = CONTAINERFILE.with_name("compose.yaml").read_text().replace("VERSION", importlib.metadata.version("raftreg"))
    load, cd, export, up, token, ca, status = re.findall(r"(?m)^#   (?:make package && )?(.+)", text)
    export = f"{cd}; {export} PROMETHEUS_IMAGE=localhost/prometheus GRAFANA_IMAGE=localhost/pause"
    export += " ALERTMANAGER_IMAGE=localhost/pause"
    compose = f"{export}; docker compose"
    ams = Tenant(shell, "https://127.0.0.1:9292", token_file="ams.token")
    fra = Tenant(shell, "https://127.0.0.1:9392", token_file="fra.token")

    shell.sh(f"{load}\n{export}; {up}")
    shell.sh("podman image exists raftreg:$(dpkg-deb --field dist/*.deb Version | cut -d+ -f1)")
    for service in ("a", "b", "c", "ams", "fra"):
        shell.until(f"podman healthcheck run raftreg_{service}_1")
    for zone in ("ams", "fra"):
        shell.path(f"{zone}.token").write_text(shell.sh(f"{export}; {token.replace('exec ams', f'exec {zone}')}"))
        printing = ca.partition(" >")[0].replace("ams", zone)
        shell.path(f"{zone}-ca.pem").write_text(shell.sh(f"{export}; {printing}") + "\n")
    shell.sh(f"cat ams-ca.pem fra-ca.pem >{AUTHORITIES}")
    shell.sh(f"{export}; {status}")
    shell.sh("podman exec raftreg_ams_1 /usr/lib/raftreg/bin/python -c 'import cursive.signature_utils'")
    ams.upload()
    shell.sh("kill -KILL $(podman inspect --format {{.State.Pid}} raftreg_a_1)")
    shell.until("podman healthcheck run raftreg_a_1")
    shell.until("""curl -sSf 127.0.0.1:9090/api/v1/query -d 'query=sum(up)==5' | jq -e '.data.result[0]'""")
    shell.until("podman exec raftreg_a_1 sh -c 'raftreg backup verify /var/backups/raftreg/*-b-*.backup'")

    file = "$(podman volume inspect --format {{.Mountpoint}} raftreg_ams-config)/zonegw.toml"
    store = '{ name = "default", type = "filesystem", directory = "/var/lib/zonegw/mistyped" }'
    shell.sh(f"echo 'stores = [{store}]' >>{file}; {compose} restart ams")
    shell.until("podman logs raftreg_ams_1 2>&1 | grep -F 'stores[default]'")
    shell.expect_refusal(ams.curl, "curl: (")
    shell.sh(f"sed -i /^stores/d {file}; {compose} down; {up}")
    fra.verify_downloads()
    shell.sh(f"{compose} down; podman volume rm raftreg_peer-{{a,b,c}}; {up}")
    shell.until("podman logs raftreg_a_1 2>&1 | grep -F 'run `raftreg bootstrap` at a'")
    for zone in ("ams", "fra"):
        shell.until(f"podman healthcheck run raftreg_{zone}_1")
    shell.sh(f"{compose} down --volumes")
