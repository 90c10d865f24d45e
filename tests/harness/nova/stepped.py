"""Runs `zonegw` one log line at a time, and can permanently refuse one kind of its requests.

    python -m tests.harness.nova.stepped ARGUMENT...

Each line of the log is announced on standard error, and the command goes on after a line on standard input. RELEASE
may name an archive with an earlier release's code.

REFUSALS may name a JSON file. Its `refused` request gets status 403 in place of the service's response. If it has
none, the first changing request whose kind is not in `tried` becomes that. IDs in `own` are part of a request's kind.
"""

import io
import json
import logging
import os
import re
import sys
from importlib import import_module
from pathlib import Path
from urllib.parse import urlsplit

import requests

ANNOUNCED = "step: "
_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{32}")


class Stepper(logging.Handler):
    """Announces each log line on standard error, and waits for a line on standard input."""

    phase = "start"

    def emit(self, record):
        message = record.getMessage()
        if message.startswith("next step: "):
            self.phase = message.removeprefix("next step: ")
        print(ANNOUNCED + message, file=sys.stderr, flush=True)
        sys.stdin.readline()


def kind_of(request, own):
    """Return a request's kind: its method, its path without IDs, and its action or the record that it gives a hold.

    `own` maps the IDs that must stay distinguishable to their replacements.
    """
    path = _ID.sub(lambda found: own.get(found[0], "ID"), urlsplit(request.url).path)
    body = json.loads(request.body or "{}")
    if path.endswith("/place"):
        return f"{request.method} {path} {[*body][-1]}"
    return f"{request.method} {path} {next(iter(body)) if path.endswith('/action') else ''}".strip()


def refusal_of(request):
    response = requests.Response()
    response.status_code = 403
    response.request = request
    response.raw = io.BytesIO(b'{"forbidden": {"message": "refused for good"}}')
    return response


def refuse_from(file, stepper):
    """Patch `requests` to refuse the kind of request that the JSON file selects; see the module's docstring."""
    send = requests.Session.send

    def send_or_refuse(self, request, **options):
        if request.method != "GET" and "/auth/tokens" not in request.url and "/restore-leases/" not in request.url:
            state = json.loads(file.read_text())
            kind = kind_of(request, state["own"])
            if state["refused"] is None and f"{stepper.phase}: {kind}" not in state["tried"]:
                state["tried"].append(f"{stepper.phase}: {kind}")
                state["refused"] = kind
                file.write_text(json.dumps(state))
            if kind == state["refused"]:
                return refusal_of(request)
        return send(self, request, **options)

    requests.Session.send = send_or_refuse


if __name__ == "__main__":
    if "RELEASE" in os.environ:
        sys.path.insert(0, os.environ["RELEASE"])
    stepper = Stepper()
    logging.getLogger("zonegw.servers").addHandler(stepper)
    if "REFUSALS" in os.environ:
        refuse_from(Path(os.environ["REFUSALS"]), stepper)
    sys.exit(import_module("zonegw.cli.main").main(sys.argv[1:]))
