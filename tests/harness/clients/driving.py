"""The unmodified OpenStack clients for tests: their commands and libraries, run in processes of their own environment.

shell = Shell(home)
shell.run("glance", "image-list").rows        # a table, as a list of dictionaries
library = Libraries(home).glanceclient(url, token)
library.images.create(name="cirros")          # any call of the library; raises Refused
"""

from __future__ import annotations

import base64
import json
import os
import select
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from chaos.cluster import environment
from ops.dev import setup

HERE = Path(__file__).parent
# Longer than any deadline of the gateway.
ANSWER_MAX_S = 60
# Added for the first request to a library, which imports it. In a new environment, that compiles thousands of modules
# while the other tests start their servers.
IMPORT_MAX_S = 240
END_MAX_S = 10


class Driver:
    """Runs a script in another virtual environment, and exchanges lines of JSON with it: one response per request."""

    def __init__(self, program: str, home: Path, where: setup.Environment = setup.CLIENTS) -> None:
        # Clients keep caches in their home directory. At this width, no table is wrapped.
        self._env = environment.clean(os.environ) | {"HOME": str(home), "COLUMNS": "2000"}
        self._command = [str(where.python), "-I", str(HERE / program)]
        self._log_file = home / f"{program}.log"
        self._start()

    def _start(self):
        self._imported = set()
        self._log = self._log_file.open("ab")
        self._process = subprocess.Popen(
            self._command,
            env=self._env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
            encoding="utf-8",
        )

    def ask(self, request: dict[str, Any]) -> dict[str, Any]:
        """Send a request, and return the response. If none comes in time, restart the driver and fail."""
        library = request.get("library")
        timeout_s = ANSWER_MAX_S if library in self._imported else IMPORT_MAX_S + ANSWER_MAX_S
        self._imported.add(library)
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps(request) + "\n")
        self._process.stdin.flush()
        ready, _, _ = select.select([self._process.stdout], [], [], timeout_s)
        line = self._process.stdout.readline() if ready else ""
        if not line:
            self.close()
            self._start()  # for the tests after this one
            raise AssertionError(f"no answer within {timeout_s} s to {request}; see {self._log.name}")
        response: dict[str, Any] = json.loads(line)
        return response

    def close(self) -> None:
        self._process.kill()
        self._process.wait(END_MAX_S)
        for stream in (self._process.stdin, self._process.stdout, self._log):
            if stream is not None:
                stream.close()


@dataclass(frozen=True)
class Done:
    """Output and exit status of a command."""

    command: str
    status: int
    stdout: str
    stderr: str

    @property
    def rows(self) -> list[dict[str, str]]:
        """The rows of the printed table, each as a dictionary by column heading."""
        cells = [_cells(line) for line in self.stdout.splitlines() if line.startswith("|")]
        assert cells, f"{self.command} printed no table: {self.stdout}"
        return [dict(zip(cells[0], row, strict=True)) for row in cells[1:]]

    @property
    def properties(self) -> dict[str, str]:
        """The printed table of properties and values, as a dictionary. Values that span several lines are joined."""
        values: dict[str, str] = {}
        name = ""
        for row in self.rows:
            name = row["Property"] or name
            values[name] = values.get(name, "") + row["Value"]
        return values

    @property
    def json(self) -> Any:
        return json.loads(self.stdout)


def _cells(line: str) -> list[str]:
    return [cell.strip() for cell in line.strip("|").split("|")]


class Shell:
    """Runs the commands `glance` and `openstack`."""

    def __init__(self, home: Path) -> None:
        self._driver = Driver("shell_driver.py", home)

    def run(
        self, program: str, *arguments: str, environment: Mapping[str, str] | None = None, stdin: Path | None = None
    ) -> Done:
        """Run a command that may succeed or fail."""
        answer = self._driver.ask(
            {
                "program": program, "arguments": arguments, "environment": dict(environment or {}),
                "stdin": str(stdin) if stdin else None,
            }
        )  # fmt: skip
        return Done(f"{program} {' '.join(arguments)}", **answer)

    def close(self) -> None:
        self._driver.close()


@dataclass(frozen=True)
class Commands:
    """Runs `glance` or `openstack` with fixed options for the endpoint and the user."""

    shell: Shell
    program: str
    options: tuple[str, ...]
    environment: Mapping[str, str] = field(default_factory=dict)

    def __call__(self, *arguments: str, stdin: Path | None = None) -> Done:
        """Run a command that must succeed."""
        done = self._run(arguments, stdin)
        assert done.status == 0, f"{done.command} ended with {done.status}:\n{done.stdout}{done.stderr}"
        return done

    def refused(self, *arguments: str, stdin: Path | None = None) -> str:
        """Run a command that must fail, and return its error message."""
        done = self._run(arguments, stdin)
        assert done.status != 0, f"{done.command} succeeded:\n{done.stdout}"
        assert "Traceback" not in done.stderr, done.stderr
        return done.stdout + done.stderr

    def _run(self, arguments: tuple[str, ...], stdin: Path | None) -> Done:
        options = (*self.options, *arguments)
        return self.shell.run(self.program, *options, environment=self.environment, stdin=stdin)


class Refused(Exception):
    """A library raised an exception: `kind` is its name, `status` the HTTP status if it has one."""

    def __init__(self, call: str, answer: dict[str, Any]) -> None:
        super().__init__(f"{call}: {answer['error']}: {answer['message']}")
        self.kind = answer["error"]
        self.message = answer["message"]
        self.status = answer["http_status"]


@dataclass(frozen=True)
class Library:
    """A proxy for a client object in the driver's process. It forwards attribute lookups and calls."""

    driver: Driver
    library: str
    options: dict[str, Any]
    path: str = ""

    def __getattr__(self, name: str) -> Library:
        path = f"{self.path}.{name}" if self.path else name
        return Library(self.driver, self.library, self.options, path)

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        answer = self.driver.ask(
            {
                "library": self.library, "options": self.options, "call": self.path,
                "arguments": [_encoded(value) for value in arguments],
                "keywords": {name: _encoded(value) for name, value in keywords.items()},
            }
        )  # fmt: skip
        if "error" in answer:
            raise Refused(self.path, answer)
        return _decoded(answer["result"])

    def result(self, *arguments: Any) -> dict[str, Any]:
        """Return a placeholder for the result of this call, to pass as an argument of another call."""
        return {"$call": self.path, "arguments": [_encoded(value) for value in arguments]}


def _encoded(value: Any) -> Any:
    """Encode an argument for the driver. A path stands for the file, which the driver opens."""
    return {"$file": str(value)} if isinstance(value, Path) else value


def _decoded(value: Any) -> Any:
    return base64.b64decode(value["$bytes"]) if isinstance(value, dict) and "$bytes" in value else value


class Libraries:
    """Creates clients of the OpenStack libraries. `where` is the virtual environment in which they run."""

    def __init__(self, home: Path, where: setup.Environment = setup.CLIENTS) -> None:
        self._driver = Driver("library_driver.py", home, where)

    def cloud(self, name: str) -> Library:
        """Return an openstacksdk connection to a cloud of clouds.yaml."""
        return Library(self._driver, "openstacksdk", {"cloud": name})

    def service(self, name: str, config: Path, context: dict[str, Any]) -> Library:
        """Return the image client of `nova` or `cinder`, configured by `config`, for the user in `context`."""
        return Library(self._driver, name, {"config": str(config), "context": context})

    def glanceclient(self, endpoint: str, token: str, version: str = "2") -> Library:
        return Library(self._driver, "glanceclient", {"version": version, "endpoint": endpoint, "token": token})

    def sdk(self, endpoint: str, token: str, version: str = "2") -> Library:
        """Return an openstacksdk connection to an endpoint. It takes the API version from the URL."""
        auth = {"endpoint": f"{endpoint}/v{version}", "token": token}
        options = {"auth_type": "admin_token", "auth": auth, "image_api_version": version}
        return Library(self._driver, "openstacksdk", options)

    def close(self) -> None:
        self._driver.close()
