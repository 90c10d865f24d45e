"""A real control plane of Kubernetes on loopback: etcd, kube-apiserver and kube-controller-manager. And Helm."""

import contextlib
import http.client
import json
import os
import secrets
import shutil
import ssl
import subprocess
import threading
from pathlib import Path

import yaml
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from chaos.checkout import ROOT
from chaos.cluster.ports import Reservation
from chaos.cluster.processes import Process
from ops.dev.guide_pages import blocks_of

CHART = ROOT / "ops" / "helm"
START_MAX_S = 120
CONTROLLERS = "statefulset,job,disruption,endpointslice,serviceaccount,pvc-protection"


def example(name):
    """The text of the block that begins with `# NAME` in the guide."""
    (text,) = (block.text for block in blocks_of("kubernetes.md") if block.text.startswith(f"# {name}\n"))
    return text


def helm(directory, *arguments, values=(), kubeconfig=os.devnull, fails=False):
    """The output of Helm, or its errors if it `fails`. Each of `values` is a file's text, or its data."""
    command = ["helm", *map(str, arguments)]
    for number, one in enumerate(values):
        file = directory / f"values-{number}.yaml"
        file.write_text(one if isinstance(one, str) else yaml.safe_dump(one))
        command += ["--values", file]
    env = {"PATH": os.environ["PATH"], "HOME": str(directory), "KUBECONFIG": str(kubeconfig)}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert bool(done.returncode) == fails, done.stdout + done.stderr
    return done.stderr if fails else done.stdout


class Kubernetes:
    """Each of `namespaces` enforces the Pod Security level `restricted`, and has a context of its name."""

    def __init__(self, directory, *namespaces):
        self.directory, self.kubeconfig = directory, directory / "kubeconfig"
        # The kubectl of the server's release, whichever comes first in PATH.
        self.kubectl_program = Path(shutil.which("kube-apiserver")).resolve().with_name("kubectl")
        self._namespaces, self._token = namespaces, secrets.token_hex()
        self._connection, self._lock = None, threading.Lock()

    def __enter__(self):
        with contextlib.ExitStack() as self._stack:
            self._start()
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *error):
        self._stack.close()

    def _start(self):
        directory = self.directory
        directory.mkdir()
        store, peers, api = reserved = [Reservation() for _ in range(3)]
        for port in reserved:
            self._stack.callback(port.release)
        self._address, self._authority = api.address, directory / "apiserver.crt"
        key, tokens = directory / "accounts.key", directory / "tokens.csv"
        form = serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        key.write_bytes(ec.generate_private_key(ec.SECP256R1()).private_bytes(*form))
        tokens.write_text(f"{self._token},admin,admin,system:masters\n")
        self._run(
            "etcd", data_dir=directory / "etcd", listen_peer_urls=f"http://{peers.address}",
            listen_client_urls=f"http://{store.address}", advertise_client_urls=f"http://{store.address}",
            election_timeout=100, heartbeat_interval=10,
        ).wait_listening(store.address, START_MAX_S)  # fmt: skip
        host, port = api.address.split(":")
        self._run(
            "kube-apiserver", etcd_servers=f"http://{store.address}", bind_address=host, advertise_address=host,
            secure_port=port, cert_dir=directory, token_auth_file=tokens, endpoint_reconciler_type="none",
            service_account_issuer="tests", service_account_key_file=key, service_account_signing_key_file=key,
            service_cluster_ip_range="10.96.0.0/24",
        ).wait_for(self._is_ready, START_MAX_S)  # fmt: skip
        contexts = [(name, {"cluster": "tests", "user": "admin", "namespace": name}) for name in self._namespaces]
        cluster = {"server": f"https://{api.address}", "certificate-authority": str(self._authority)}
        self.kubeconfig.touch(0o600)
        self.kubeconfig.write_text(json.dumps({
            "apiVersion": "v1", "kind": "Config", "current-context": self._namespaces[0],
            "clusters": [{"name": "tests", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": name, "context": context} for name, context in contexts],
        }))  # fmt: skip
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        for name in self._namespaces:
            self.ask("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})

    def start_controllers(self):
        self._run(
            "kube-controller-manager", kubeconfig=self.kubeconfig, controllers=CONTROLLERS, leader_elect="false",
            secure_port=0, controller_start_interval=0,
        )  # fmt: skip

    def _run(self, program, **options):
        command = [program, *(f"--{name.replace('_', '-')}={value}" for name, value in options.items())]
        # Less garbage collection saves a third of the start.
        env = {"PATH": os.environ["PATH"], "GOGC": "400"}
        process = Process(program, command, log=self.directory / f"{program}.log", env=env)
        process.start()
        self._stack.callback(process.kill)
        return process

    def _is_ready(self):
        with contextlib.suppress(OSError):
            return self._exchange("GET", "/readyz")[0] == 200
        return False

    def _exchange(self, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        with self._lock:
            if self._connection is None:
                context = ssl.create_default_context(cafile=self._authority)
                self._connection = http.client.HTTPSConnection(self._address, context=context, timeout=START_MAX_S)
                self._stack.callback(self._connection.close)
            try:
                self._connection.request(method, path, body and json.dumps(body), headers)
                answer = self._connection.getresponse()
                return answer.status, answer.read()
            except OSError:
                self._connection.close()
                raise

    def ask(self, method, path, body=None, allowed=()):
        """The document with which the API answers. An error must have one of the `allowed` statuses."""
        status, content = self._exchange(method, path, body)
        assert status < 300 or status in allowed, f"{method} {path}: {content}"
        return json.loads(content)

    def helm(self, *arguments, **options):
        return helm(self.directory, *arguments, kubeconfig=self.kubeconfig, **options)

    def kubectl(self, *arguments, text="", fails=False):
        """The output of kubectl, or its errors if it `fails`."""
        env = {"HOME": str(self.directory), "KUBECONFIG": str(self.kubeconfig)}
        command = [self.kubectl_program, *map(str, arguments)]
        done = subprocess.run(command, env=env, input=text, capture_output=True, text=True, check=False)
        assert bool(done.returncode) == fails, done.stdout + done.stderr
        return done.stderr if fails else done.stdout
