"""Runs `zonegw`, and counts its requests and memory, or kills it at a request that changes something.

    python -m tests.nova.watched POINT ARGUMENT...

Each such request has three points: before it, while the service works on it, and after its answer. Point 0 never comes.
With POINT:FILE, only the requests count that no earlier run has noted in FILE, so repetitions reach each in turn.
A backup begins anew each time: with a FILE that ends with .shapes, requests are equal if they differ only in values,
and follow equally many uploads. The process stops itself before a request with each line of STOP_AT in turn.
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

import zonegw.servers.nightly
import zonegw.servers.restoring  # noqa: F401
from zonegw.cli.main import main
from zonegw.servers.volumes import saving

_point, _, _file = sys.argv[1].partition(":")
_send, _is_known = requests.Session.send, [False]
_stops, _uploads = os.environ.get("STOP_AT", "").splitlines(), []
_kill_at, _writes, _requests = int(_point), count(), Counter()
_request, _getresponse = http.client.HTTPConnection.putrequest, http.client.HTTPConnection.getresponse


def _reach(point):
    if point == _kill_at:
        os.kill(os.getpid(), signal.SIGKILL)


def _is_write(method, url):
    """Each run has its own tokens and lease, and any kill leaves them behind."""
    return method != "GET" and "/auth/tokens" not in url and "/restore-leases/" not in url


def _shape(line):
    _uploads.extend(re.findall("os-volume_upload_image", line))
    return f"{len(_uploads)} " + re.sub(r'[0-9a-f-]{36}|(?<=": ).*', "", line)


def send(self, request, **options):
    line = f"{request.method} {request.url} {request.body}\n"
    if _stops and _stops[0] in line:
        del _stops[0]
        os.kill(os.getpid(), signal.SIGSTOP)
    if _file and _is_write(request.method, request.url):
        with Path(_file).open("a+") as file:
            file.seek(0)
            _is_known[0] = (line := _shape(line) if _file.endswith(".shapes") else line) in list(file)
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
    saving.RENEW_EVERY_S = 0
if not _kill_at:
    tracemalloc.start()
status = main(sys.argv[2:])
print(json.dumps({"requests": _requests.total(), "bytes": tracemalloc.get_traced_memory()[1]}), file=sys.stderr)
sys.exit(status)
