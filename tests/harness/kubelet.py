"""Stands in for the nodes of `Kubernetes`, which can't run containers in a test: it runs each pod as a process.

| Kubernetes has | this has |
|---|---|
| an image | this machine's /usr and this checkout, as a read-only root |
| a container | the pod's own command, variables, user and mounts, in namespaces for network, mounts and processes |
| Secrets and ConfigMaps | the same files and `..data` links, updated at once; a `subPathExpr` is never updated |
| a volume for each claim | a directory of root and `fsGroup`, with `lost+found` |
| probes | the same requests, without the initial delay, and twice a second while they fail |
| DNS | /etc/hosts, from the EndpointSlices. It has only the pod's own namespace, which so stands for a cluster |
| load balancers | a TCP relay from `loadBalancerIP` to the ready endpoints |

There is no scheduler, and a container that has ended is not started again. A new pod gets a new address.
"""

import base64
import contextlib
import itertools
import math
import os
import random
import re
import selectors
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path

from chaos.checkout import ROOT
from chaos.cluster import families
from chaos.cluster.processes import Process, wait_until
from tests.harness import network
from tests.harness.kubernetes import START_MAX_S

BRIDGE, ROUTER = "pods", "10.244.0.1"
PERIOD_S = 0.5
# The link of an earlier test's pod stays as long as its namespace has a connection that is closing.
_LINKS = itertools.count()
IMAGE = ("/usr", "/bin", "/lib", "/lib64", "/etc/alternatives", "/etc/ld.so.cache", sys.base_prefix, sys.prefix, ROOT)


def ip(lines, *before):
    subprocess.run([*before, "ip", "-batch", "-"], input=lines, text=True, check=True)


def name_of(thing):
    return thing["metadata"]["namespace"], thing["metadata"]["name"]


def expanded(text, variables):
    return re.sub(r"\$\$|\$\((\w+)\)", lambda found: variables.get(found[1], found[0]) if found[1] else "$", text)


def project(directory, files, mode, group):
    """Replace the content of a volume as the kubelet does: its names are links through `..data`, and that link moves
    to a new directory."""
    new = Path(tempfile.mkdtemp(prefix="..20", dir=directory))
    new.chmod(0o755)
    for name, content in files.items():
        (new / name).parent.mkdir(exist_ok=True)
        (new / name).write_bytes(content)
        (new / name).chmod(mode)
        os.chown(new / name, 0, group)
    (directory / "..data_tmp").symlink_to(new.name)
    (directory / "..data_tmp").rename(directory / "..data")
    for name in set(os.listdir(new)) - set(os.listdir(directory)):
        (directory / name).symlink_to(f"..data/{name}")
    for old in set(directory.glob("..20*")) - {new}:
        shutil.rmtree(old)


class Pod:
    """`answers` has each probe's statuses and texts."""

    def __init__(self, kubelet, document, number):
        self._kubelet, self.spec, self.uid = kubelet, document["spec"], document["metadata"]["uid"]
        self.namespace, self.name = name_of(document)
        (self.container,) = self.spec["containers"]
        self.address = f"10.244.{1 + number // 250}.{1 + number % 250}"
        self.directory = kubelet.directory / f"{self.name}.{number}"
        self.path = f"/api/v1/namespaces/{self.namespace}/pods/{self.name}"
        self.answers = {kind: [] for kind in self.container if kind.endswith("Probe")}
        self.is_ready, self.is_deleted, self.was_killed, self.process = False, False, False, None
        self._projected, self._probed, self._pid = {}, {}, None
        self.network = Process("network", ["unshare", "--net", "sleep", "infinity"], log=self.directory / "log")

    def update_volumes(self, objects):
        """The directories by the names of the volumes. Raises KeyError while an object is missing."""
        found, group = {}, self.spec["securityContext"]["fsGroup"]
        for volume in self.spec["volumes"]:
            ((kind, source),) = (item for item in volume.items() if item[0] != "name")
            directory = self.directory / volume["name"]
            if kind == "persistentVolumeClaim":
                claim = objects["persistentvolumeclaims"][self.namespace, source["claimName"]]
                directory = self._kubelet.directory / f"claim-{claim['metadata']['uid']}"
                (directory / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
            directory.mkdir(parents=True, exist_ok=True)
            os.chown(directory, 0, group)
            directory.chmod(0o2775)
            if "defaultMode" in source:
                files = {}
                for one in source.get("sources", [{kind: source}]):
                    files |= self._files(objects, **one)
                if self._projected.get(directory) != files:
                    project(directory, files, source["defaultMode"], group)
                    self._projected[directory] = files
            found[volume["name"]] = directory
        return found

    def _files(self, objects, secret=None, configMap=None):
        if configMap:
            data = objects["configmaps"][self.namespace, configMap["name"]]["data"]
            return {key: text.encode() for key, text in data.items()}
        data = objects["secrets"][self.namespace, secret.get("secretName") or secret["name"]]["data"]
        return {item["path"]: base64.b64decode(data[item["key"]]) for item in secret["items"]}

    def start(self, volumes):
        self.network.start()
        inside = f"/proc/{self.network.identity.pid}/ns/net"
        self.network.wait_for(lambda: os.readlink(inside) != os.readlink("/proc/thread-self/ns/net"), 60, 0.005)
        link, enter = f"pod{next(_LINKS)}", ["nsenter", f"--net={inside}"]
        ip(f"link add {link} up master {BRIDGE} type veth peer eth0 netns {self.network.identity.pid}")
        ip(
            f"link set lo up\nlink set eth0 up\naddr add {self.address}/16 dev eth0\nroute add default via {ROUTER}",
            *enter,
        )

        variables = {"PATH": f"{sys.prefix}/bin:/usr/bin:/bin", "PYTHONPATH": str(ROOT), "HOME": "/nonexistent"}
        for one in self.container["env"]:
            fields = {"metadata.name": self.name}
            value = fields[one["valueFrom"]["fieldRef"]["fieldPath"]] if "valueFrom" in one else None
            variables[one["name"]] = value or expanded(one["value"], variables)
        mounts = []
        for mount in self.container["volumeMounts"]:
            source = volumes[mount["name"]]
            if "subPathExpr" in mount:
                held = self.directory / f"{mount['name']}.file"
                held.hardlink_to((source / expanded(mount["subPathExpr"], variables)).resolve())
                source = held
            mounts.append((source, mount["mountPath"], mount.get("readOnly") or source in self._projected))
        mounts += [(Path(path), path, True) for path in IMAGE if os.path.exists(path)]
        mounts += [(self._kubelet.hosts(self.namespace), "/etc/hosts", True), (Path("/dev"), "/dev", False)]
        root, user = self.directory / "root", self.spec["securityContext"]
        as_user = [
            "/usr/bin/setpriv", f"--reuid={user['runAsUser']}", f"--regid={user['runAsGroup']}",
            f"--groups={user['fsGroup']}", "--no-new-privs", "--bounding-set=-all", "--pdeathsig=keep",
            "/usr/bin/env", "-i", *(f"{name}={value}" for name, value in variables.items()),
        ]  # fmt: skip
        command = [expanded(word, variables) for word in self.container["command"] + self.container.get("args", [])]
        pause = ["sh", "-c", '"$@"; exit', "pause"] if self.spec.get("shareProcessNamespace") else []
        script = ["sh", "-ec", self._script(root, mounts), "sh"]
        container = ["unshare", "--mount", "--pid", "--kill-child", *pause, *script]
        self.process = Process(self.name, [*enter, *container, *as_user, *command], log=self.directory / "log")
        self.process.start()
        wait_until(lambda: (self.directory / "started").exists() or not self.process.running, START_MAX_S)
        with contextlib.suppress(IndexError):  # it has ended
            self._pid = families.family([self.process.identity.pid])[2 if pause else 1]
            target = f"--target={self._pid}"
            self._exec = [shutil.which("nsenter"), target, "--net", "--mount", "--pid", "chroot", str(root), *as_user]
            path = shlex.quote(os.environ["PATH"])
            (self._kubelet.directory / "exec" / self.name).write_text(f'PATH={path} {shlex.join(self._exec)} "$@"\n')

    def _script(self, root, mounts):
        """Mounts the root, and runs its arguments there."""
        for directory in ("etc", "proc"):
            (root / directory).mkdir(parents=True)
        (root / "etc/nsswitch.conf").write_text("hosts: files\n")
        steps = [["umask", "022"], ["mount", "--bind", root, root], ["mount", "-t", "proc", "proc", root / "proc"]]
        for source, path, is_read_only in mounts:
            target = root / str(path).lstrip("/")
            if source.is_file():
                target.parent.mkdir(parents=True, exist_ok=True)
                target.touch()
            steps.append(["mount", "--rbind", "--mkdir", "-o", "ro" if is_read_only else "rw", source, target])
        if self.container["securityContext"]["readOnlyRootFilesystem"]:
            steps.append(["mount", "-o", "remount,bind,ro", root])
        steps += [["touch", self.directory / "started"], ["exec", "chroot", root]]
        return "\n".join(shlex.join(map(str, step)) for step in steps) + ' "$@"'

    def exec(self, *command):
        """As `kubectl exec`."""
        return subprocess.run([*self._exec, *command], capture_output=True, text=True, check=False)

    def probe(self, kind):
        """The status and text of the answer; status 0 if there is none."""
        probe, ports = self.container[kind], {port["name"]: port["containerPort"] for port in self.container["ports"]}
        url = f"http://{self.address}:{ports[probe['httpGet']['port']]}{probe['httpGet']['path']}"
        try:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(url, timeout=probe["timeoutSeconds"]) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()
        except OSError:
            return 0, ""

    def _probe_what_is_due(self):
        for kind, answers in self.answers.items():
            has_passed = bool(answers) and answers[-1][0] == 200
            period_s = math.inf if kind == "startupProbe" else self.container[kind]["periodSeconds"]
            if not has_passed or time.monotonic() > self._probed[kind] + period_s:
                answers.append(self.probe(kind))
                self._probed[kind] = time.monotonic()
        if answers := self.answers.get("readinessProbe"):
            last = answers[-self.container["readinessProbe"]["failureThreshold"] :]
            self.is_ready = any(status == 200 for status, _ in last)

    def run(self):
        """Report to the API until the pod is deleted, and then stop it."""
        reported = None
        try:
            while not self.is_deleted:
                self._probe_what_is_due()
                has_ended = self.spec["restartPolicy"] == "Never" and not self.process.running
                phase = "Running" if not has_ended else "Failed" if self.process.exit_status else "Succeeded"
                if reported != (reported := (phase, self.is_ready)):
                    self._report(phase)
                time.sleep(PERIOD_S)
            self._stop()
        finally:
            self.process.kill()
            self.network.kill()
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
        self._kubelet.kubernetes.ask("DELETE", self.path, options, allowed=(404, 409))

    def _report(self, phase):
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        conditions = [{"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": now}]
        status = {"phase": phase, "podIP": self.address, "podIPs": [{"ip": self.address}], "conditions": conditions}
        change = {"metadata": {"uid": self.uid}, "status": status}
        self._kubelet.kubernetes.ask("PATCH", f"{self.path}/status", change, allowed=(404, 409, 422))

    def _stop(self):
        """As process 1 of its namespace, a command ignores a signal for which it has no handler."""
        if self._pid and self.process.running:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGTERM)
        end = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        while self.process.running and time.monotonic() < end and not self._kubelet.is_stopping:
            time.sleep(0.05)
        self.was_killed = self.process.running


class Kubelet:
    """`pods` has all that were started, in that order. No connection passes the addresses in `unreachable`.
    `exec/POD` in the directory is a script that does the same as `Pod.exec`."""

    def __init__(self, kubernetes):
        self.kubernetes, self.directory = kubernetes, kubernetes.directory / "node"
        self.pods, self.unreachable, self.is_stopping = [], set(), False
        self._known, self._endpoints, self._threads, self._errors = {}, {}, [], []
        self._numbers = itertools.count()

    def __enter__(self):
        assert network.is_isolated(), network.NO_NAMESPACE
        (self.directory / "exec").mkdir(parents=True)
        # Without an address of its own, a bridge changes it with its ports.
        ip(f"link add {BRIDGE} up address 02:00:00:00:00:01 type bridge\naddr add {ROUTER}/16 dev {BRIDGE}")
        self.kubernetes.ask("POST", "/api/v1/nodes", {"metadata": {"name": "node"}})
        self.kubernetes.start_controllers()
        self._spawn(self._run)
        return self

    def __exit__(self, *error):
        self.is_stopping = True
        self._threads[0].join()
        for pod in self.pods:
            pod.is_deleted = True
        for thread in self._threads:
            thread.join()
        for pod in self._known.values():
            pod.network.kill()
        ip(f"link delete {BRIDGE}")
        if self._errors:
            raise self._errors[0]

    def __getitem__(self, name):
        """The newest pod of this name."""
        return {pod.name: pod for pod in self.pods}[name]

    def hosts(self, namespace):
        file = self.directory / f"hosts-{namespace}"
        file.touch()
        return file

    def _spawn(self, function, *arguments):
        def run():
            try:
                function(*arguments)
            except Exception as error:
                self._errors.append(error)
                raise

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        self._threads.append(thread)

    def _list(self, kind, group="api/v1"):
        # From the server's cache, and not the large Secrets in which Helm keeps its releases.
        items = self.kubernetes.ask("GET", f"/{group}/{kind}?resourceVersion=0&labelSelector=owner!=helm")["items"]
        return {name_of(item): item for item in items}

    def _run(self):
        seen = None
        while not self.is_stopping:
            pods = self._list("pods")
            objects = {kind: self._list(kind) for kind in ("secrets", "configmaps", "persistentvolumeclaims")}
            if seen != (seen := (pods, objects)):
                for document in pods.values():
                    self._follow(document, objects)
            self._route()
            time.sleep(PERIOD_S)

    def _follow(self, document, objects):
        metadata = document["metadata"]
        if (pod := self._known.get(metadata["uid"])) is None:
            pod = self._known[metadata["uid"]] = Pod(self, document, next(self._numbers))
        if "deletionTimestamp" in metadata:
            pod.is_deleted = True
            return
        try:
            volumes = pod.update_volumes(objects)
        except KeyError:
            return
        if pod.process is None:
            binding = {"metadata": {"name": pod.name, "uid": pod.uid}, "target": {"name": "node"}}
            if self.kubernetes.ask("POST", f"{pod.path}/binding", binding, allowed=(404, 409))["code"] < 300:
                pod.start(volumes)
                self.pods.append(pod)
                self._spawn(pod.run)

    def _route(self):
        hosts, targets = {}, {}
        for (namespace, _), part in self._list("endpointslices", "apis/discovery.k8s.io/v1").items():
            service = part["metadata"]["labels"]["kubernetes.io/service-name"]
            for one in (one for one in part["endpoints"] or () if one["conditions"]["ready"]):
                targets.setdefault((namespace, service), []).append((one["addresses"][0], part["ports"][0]["port"]))
                if "hostname" in one:
                    line = f"{one['addresses'][0]} {one['hostname']}.{service}.{namespace}.svc.cluster.local\n"
                    hosts[namespace] = hosts.get(namespace, "") + line
        for namespace, lines in hosts.items():
            with self.hosts(namespace).open("r+") as file:  # in place, since it is mounted
                file.write(lines.ljust(4096))
        for name, service in self._list("services").items():
            if host := service["spec"].get("loadBalancerIP"):
                address = host, service["spec"]["ports"][0]["port"]
                if address not in self._endpoints:
                    ip(f"addr replace {host}/32 dev {BRIDGE}")
                    self._spawn(self._balance, socket.create_server(address))
                self._endpoints[address] = targets.get(name, [])

    def _balance(self, listener):
        with listener:
            listener.settimeout(PERIOD_S)
            while not self.is_stopping:
                with contextlib.suppress(TimeoutError):
                    self._spawn(self._relay, listener.accept()[0], listener.getsockname())

    def _relay(self, client, address):
        with (
            client,
            contextlib.suppress(OSError, LookupError),
            socket.create_connection(random.choice(self._endpoints[address]), timeout=30) as server,
            selectors.DefaultSelector() as selector,
        ):
            for one, other in ((client, server), (server, client)):
                one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(one, selectors.EVENT_READ, other)
            while not self.is_stopping and address[0] not in self.unreachable:
                for key, _ in selector.select(PERIOD_S):
                    if not (data := key.fileobj.recv(65536)):
                        return
                    key.data.sendall(data)
