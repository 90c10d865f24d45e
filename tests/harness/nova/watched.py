"""Runs `zonegw`, and counts its requests and memory, or kills it at a request that changes something.

    python -m tests.harness.nova.watched POINT ARGUMENT...

Each such request has three points: before it, while the service works on it, and after its answer. Point 0 never comes.
With POINT:FILE, only the requests count that no earlier run has noted in FILE, so repetitions reach each in turn.
A backup begins anew each time: with a FILE that ends with .shapes, requests are equal if they differ only in values,
follow equally many uploads, and have the same number among their like.
With a FILE that ends with .steps, requests are equal if they differ only in the IDs in their paths, or in values.
The process stops itself before a request with each line of STOP_AT in turn.
"""

import http.client
import json
import os
import re
import signal
import sys
import tracemalloc
from collections import Counter
from itertools import count
from pathlib import Path

import requests

import zonegw.servers.backup.run
import zonegw.servers.restore.plan
import zonegw.servers.restore.servers  # noqa: F401
from zonegw.cli.main import main
from zonegw.servers.backup import temporaries

_UPLOAD = "os-volume_upload_image"
_point, _, _file = sys.argv[1].partition(":")
_send, _is_known = requests.Session.send, [False]
_stops, _uploads, _shapes = os.environ.get("STOP_AT", "").splitlines(), [], Counter()
_kill_at, _writes, _requests = int(_point), count(), Counter()
_request, _getresponse = http.client.HTTPConnection.putrequest, http.client.HTTPConnection.getresponse


def _reach(point):
    if point == _kill_at:
        os.kill(os.getpid(), signal.SIGKILL)


def _is_write(method, url):
    """Each run has its own tokens and lease, and any kill leaves them behind."""
    return method != "GET" and "/auth/tokens" not in url and "/restore-leases/" not in url


def _shape(line, noted):
    """Cinder finishes the last upload of a killed run, so the deletes that follow it are those of the next run."""
    _uploads.extend(re.findall(_UPLOAD, line))
    stage = len({known for known in noted if _UPLOAD in known}) if line.startswith("DELETE") else 0
    _shapes[shape := f"{stage} {len(_uploads)} " + re.sub(r'[0-9a-f-]{36}|(?<=": ).*', "", line)] += 1
    return f"{_shapes[shape]} {shape}"


def _step(line):
    if "/tags " in line:
        return line
    return re.sub(r'[0-9a-f-]{36}|(?<=": ).*', "", line)


def send(self, request, **options):
    line = f"{request.method} {request.url} {request.body}\n"
    if _stops and _stops[0] in line:
        del _stops[0]
        os.kill(os.getpid(), signal.SIGSTOP)
    if _file and _is_write(request.method, request.url):
        with Path(_file).open("a+") as file:
            file.seek(0)
            noted = list(file)
            if _file.endswith(".steps"):
                line = _step(line)
            _is_known[0] = (line := _shape(line, noted) if _file.endswith(".shapes") else line) in noted
            file.write(line)
    return _send(self, request, **options)


def putrequest(self, method, url, *more, **options):
    _requests[method] += 1
    self.point = -3 if not _is_write(method, url) or _is_known[0] else 3 * next(_writes)
    _reach(self.point + 1)
    return _request(self, method, url, *more, **options)


def getresponse(self):
    _reach(self.point + 2)
    answer = _getresponse(self)
    _reach(self.point + 3 or -1)
    return answer


http.client.HTTPConnection.putrequest, http.client.HTTPConnection.getresponse = putrequest, getresponse
requests.Session.send = send
if _stops:
    temporaries.RENEW_EVERY_S = 0
if not _kill_at:
    tracemalloc.start()
status = main(sys.argv[2:])
print(json.dumps({"requests": _requests.total(), "bytes": tracemalloc.get_traced_memory()[1]}), file=sys.stderr)
sys.exit(status)
