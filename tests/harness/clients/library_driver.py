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
    requests, responses = os.fdopen(os.dup(0)), os.fdopen(os.dup(1), "w")
    # Output of a library must not mix with the responses.
    os.dup2(2, 1)
    for line in requests:
        print(json.dumps(respond(json.loads(line))), file=responses, flush=True)


def respond(request: dict[str, Any]) -> dict[str, Any]:
    """Make the requested call, and return its result or its error."""
    target = client(request["library"], json.dumps(request["options"]))
    try:
        return {"result": encode_result(call(target, request["call"], request["arguments"], request["keywords"]))}
    except Exception as error:
        status = getattr(error, "status_code", None) or getattr(error, "code", None)
        return {"error": type(error).__name__, "message": str(error), "http_status": status}


@functools.cache
def client(library: str, options: str) -> Any:
    """Return a cached client: glanceclient as Nova and Cinder create it, openstacksdk, or a service's image client."""
    settings = json.loads(options)
    if library in SERVICES:
        return Service(library, **settings)
    if library == "glanceclient":
        module = importlib.import_module("glanceclient")
        return module.Client(settings["version"], settings["endpoint"], token=settings["token"])
    return importlib.import_module("openstack").connection.Connection(**settings)


class Service:
    """Wraps the class through which Nova or Cinder uses images. Each call gets a user's request context first."""

    def __init__(self, name: str, config: str, context: dict[str, Any]) -> None:
        module, class_path = SERVICES[name]
        # For the default of `my_ip`, an import would ask the kernel for its route to an outside address.
        importlib.import_module("oslo_utils.netutils").get_my_ipv4 = lambda: "127.0.0.1"
        imported: Any = importlib.import_module(module)
        self._images = functools.reduce(getattr, class_path.split("."), imported)()
        importlib.import_module("oslo_config.cfg").CONF([], project=name, default_config_files=[config])
        self._context = importlib.import_module(f"{name}.context").RequestContext(**context)

    def __getattr__(self, name: str) -> Any:
        return functools.partial(getattr(self._images, name), self._context)


def call(target: Any, path: str, arguments: list[Any], keywords: dict[str, Any]) -> Any:
    """Call `target.path(*arguments, **keywords)` with decoded arguments, and return the result."""
    positional = [decode_argument(target, value) for value in arguments]
    named = {name: decode_argument(target, value) for name, value in keywords.items()}
    return functools.reduce(getattr, path.split("."), target)(*positional, **named)


def decode_argument(target: Any, value: Any) -> Any:
    if isinstance(value, dict) and "$file" in value:
        return open(value["$file"], "rb")
    if isinstance(value, dict) and "$call" in value:
        return call(target, value["$call"], value["arguments"], {})
    return value


def encode_result(value: Any) -> Any:
    """Convert a result for JSON: resources become dictionaries, iterators lists, and chunks of data are joined."""
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, bytes):
        return {"$bytes": base64.b64encode(value).decode()}
    if hasattr(value, "to_dict"):
        return encode_result(value.to_dict())
    if isinstance(value, Mapping):
        return {str(name): encode_result(item) for name, item in value.items()}
    if hasattr(value, "iter_content"):
        return encode_result(value.content)
    if isinstance(value, Iterable):
        items = list(value)
        return (
            encode_result(b"".join(items))
            if items and isinstance(items[0], bytes)
            else [encode_result(item) for item in items]
        )
    return str(value)


if __name__ == "__main__":
    main()
