"""Calls the OpenStack client libraries for a test that runs in another environment.

Standard input has one JSON object per line: {"library", "options", "call": "images.get", "arguments", "keywords"}. A
file to read is {"$file": path}, the result of another call {"$call", "arguments"}. Standard output has one line for
each: {"result"} or {"error", "message", "http_status"}; bytes are {"$bytes": base64}. Each library has one client for
the same options.
"""

import base64
import functools
import importlib
import json
import os
from collections.abc import Iterable, Mapping
from typing import Any

# Nova and Cinder register the same options, so each needs a process of its own. Cinder's module of this class can only
# be imported through another one.
SERVICES = {"nova": ("nova.image.glance", "API"), "cinder": ("cinder.image.image_utils", "glance.GlanceImageService")}


def main() -> None:
    requests, answers = os.fdopen(os.dup(0)), os.fdopen(os.dup(1), "w")
    # Output of a library must not mix with the answers.
    os.dup2(2, 1)
    for line in requests:
        print(json.dumps(answer(json.loads(line))), file=answers, flush=True)


def answer(request: dict[str, Any]) -> dict[str, Any]:
    target = client(request["library"], json.dumps(request["options"]))
    try:
        return {"result": plain(call(target, request["call"], request["arguments"], request["keywords"]))}
    except Exception as error:
        status = getattr(error, "status_code", None) or getattr(error, "code", None)
        return {"error": type(error).__name__, "message": str(error), "http_status": status}


@functools.cache
def client(library: str, options: str) -> Any:
    """glanceclient as Nova and Cinder create it, a connection of openstacksdk, or the image code of a service."""
    chosen = json.loads(options)
    if library in SERVICES:
        return Service(library, **chosen)
    if library == "glanceclient":
        module = importlib.import_module("glanceclient")
        return module.Client(chosen["version"], chosen["endpoint"], token=chosen["token"])
    return importlib.import_module("openstack").connection.Connection(**chosen)


class Service:
    """The class through which a service uses images. Each call gets the context of a user's request first."""

    def __init__(self, name: str, config: str, context: dict[str, Any]) -> None:
        module, kind = SERVICES[name]
        # For the default of `my_ip`, an import would ask the kernel for its route to an outside address.
        importlib.import_module("oslo_utils.netutils").get_my_ipv4 = lambda: "127.0.0.1"
        found: Any = importlib.import_module(module)
        self._images = functools.reduce(getattr, kind.split("."), found)()
        importlib.import_module("oslo_config.cfg").CONF([], project=name, default_config_files=[config])
        self._context = importlib.import_module(f"{name}.context").RequestContext(**context)

    def __getattr__(self, name: str) -> Any:
        return functools.partial(getattr(self._images, name), self._context)


def call(target: Any, path: str, arguments: list[Any], keywords: dict[str, Any]) -> Any:
    """The result of target.path(*arguments, **keywords)."""
    given = [meant(target, value) for value in arguments]
    named = {name: meant(target, value) for name, value in keywords.items()}
    return functools.reduce(getattr, path.split("."), target)(*given, **named)


def meant(target: Any, value: Any) -> Any:
    if isinstance(value, dict) and "$file" in value:
        return open(value["$file"], "rb")
    if isinstance(value, dict) and "$call" in value:
        return call(target, value["$call"], value["arguments"], {})
    return value


def plain(value: Any) -> Any:
    """A result as JSON: resources as dictionaries, iterators as lists, chunks of data joined."""
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, bytes):
        return {"$bytes": base64.b64encode(value).decode()}
    if hasattr(value, "to_dict"):
        return plain(value.to_dict())
    if isinstance(value, Mapping):
        return {str(name): plain(item) for name, item in value.items()}
    if hasattr(value, "iter_content"):
        return plain(value.content)
    if isinstance(value, Iterable):
        items = list(value)
        return plain(b"".join(items)) if items and isinstance(items[0], bytes) else [plain(item) for item in items]
    return str(value)


if __name__ == "__main__":
    main()
