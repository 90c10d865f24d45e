"""Runs `zonegw`, and measures its requests and memory, or kills it at a request that changes something.

    python -m tests.harness.nova.watched POINT ARGUMENT...

Each such request has three kill points: before it, while the service works on it, and after its response. The points
are numbered from 1; with POINT 0, the command is not killed.

With POINT:FILE, a request counts only if no equal request is recorded in FILE, so repeated runs reach each request in
turn. The suffix of FILE can relax what is equal:

- .steps: requests are equal if they differ only in IDs or in the values of their bodies, except for those that
  record a rollback's progress.
- .shapes: likewise, but they must also follow the same number of uploads, and have the same rank among similar
  requests. This is for backups, which start again from the beginning in each run.

The process sends itself SIGSTOP before a request that contains each line of STOP_AT, in order.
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
_send = requests.Session.send
_is_known = [False]
_stops = os.environ.get("STOP_AT", "").splitlines()
_uploads = []
_shapes = Counter()
_kill_at = int(_point)
_writes = count()
_requests = Counter()
_request = http.client.HTTPConnection.putrequest
_getresponse = http.client.HTTPConnection.getresponse


def _kill_if_at(point):
    if point == _kill_at:
        os.kill(os.getpid(), signal.SIGKILL)


def _is_write(method, url):
    """Return whether a request has kill points. Tokens and leases have none: each run creates its own."""
    return method != "GET" and "/auth/tokens" not in url and "/restore-leases/" not in url


def _shape(line, noted):
    """Return the form in which a .shapes file records a request.

    Cinder finishes the last upload of a killed run, so the deletes that follow it are those of the next run.
    """
    _uploads.extend(re.findall(_UPLOAD, line))
    stage = len({known for known in noted if _UPLOAD in known}) if line.startswith("DELETE") else 0
    _shapes[shape := f"{stage} {len(_uploads)} " + re.sub(r'[0-9a-f-]{36}|(?<=": ).*', "", line)] += 1
    return f"{_shapes[shape]} {shape}"


def _step(line):
    """Return the form in which a .steps file records a request."""
    if '"progress": ' in line:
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
    _kill_if_at(self.point + 1)
    return _request(self, method, url, *more, **options)


def getresponse(self):
    _kill_if_at(self.point + 2)
    response = _getresponse(self)
    _kill_if_at(self.point + 3 or -1)
    return response


http.client.HTTPConnection.putrequest = putrequest
http.client.HTTPConnection.getresponse = getresponse
requests.Session.send = send
if _stops:
    temporaries.RENEW_EVERY_S = 0
if not _kill_at:
    tracemalloc.start()
status = main(sys.argv[2:])
print(json.dumps({"requests": _requests.total(), "bytes": tracemalloc.get_traced_memory()[1]}), file=sys.stderr)
sys.exit(status)
