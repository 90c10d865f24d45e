"""TCP links between processes that can be cut, slowed and healed.

A link is a listener on loopback that forwards to an upstream. The links of a cluster live in one proxy process:
Toxiproxy if it is available ($TOXIPROXY_URL, `toxiproxy-server` in PATH or in .run/bin), or else `tcp_proxy`. Both
have the HTTP API of Toxiproxy.

Only `Links` uses toxiproxy-python. That client stores the address of its server in a class attribute, has no timeouts,
and takes errors of the server for success. `Links` corrects this.
"""

from __future__ import annotations

import os
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from concurrent.futures import TimeoutError as FutureTimeout
from contextlib import contextmanager
from functools import partial
from typing import Any, Literal, TypeVar
from urllib.parse import urlsplit

import requests
from toxiproxy import Toxiproxy
from toxiproxy.exceptions import InvalidToxic, NotFound, ProxyExists

from chaos import config
from chaos.cluster import ports, programs
from chaos.cluster.processes import python_command

Direction = Literal["upstream", "downstream"]
Mode = Literal["reset", "blackhole"]
Names = str | Iterable[str]
"""The name of one link, or the names of several."""
BOTH: tuple[Direction, ...] = ("upstream", "downstream")

T = TypeVar("T")

# The client's address is global, so one thread makes all calls of all `Links` objects.
_CALLER = ThreadPoolExecutor(1, thread_name_prefix="links")


class LinkError(Exception):
    """A link does not exist or could not be created or changed, or the proxy can't be used."""


def toxiproxy_command(control: str) -> list[str] | None:
    """Return the command that starts Toxiproxy with its API at `control` (HOST:PORT); None if it is not installed."""
    program = programs.program("toxiproxy-server")
    host, port = ports.split(control)
    return [program, "-host", host, "-port", str(port)] if program else None


def own_command(control: str) -> list[str]:
    """Return the command that starts `tcp_proxy`, the substitute for Toxiproxy, with its API at `control`."""
    return python_command("chaos.cluster.tcp_proxy", control)


def server_command(control: str) -> list[str]:
    """Return the command that starts Toxiproxy if it is installed, or else the substitute `tcp_proxy`."""
    return toxiproxy_command(control) or own_command(control)


def external_server() -> str | None:
    """Return HOST:PORT of the Toxiproxy server in $TOXIPROXY_URL; None if the variable is not set.

    Raises LinkError if the server is not on loopback.
    """
    url = os.environ.get("TOXIPROXY_URL")
    if not url:
        return None
    parts = urlsplit(url if "//" in url else f"//{url}")
    if parts.hostname not in ("127.0.0.1", "localhost", "::1"):
        raise LinkError(f"TOXIPROXY_URL is {url}, but links need a server on loopback: unset it, or name a local one")
    return f"{parts.hostname}:{parts.port or 8474}"


class Links:
    """The client that creates, cuts and heals the TCP links of one run, in the proxy whose API is at `control`.

    Several runs can use the same names in one proxy. Every method returns after the change is in force, and raises
    LinkError otherwise. A change of several links is tried on each, even if one fails. Threads may share an object.
    """

    def __init__(self, control: str, run: str | None = None) -> None:
        self.control = control
        self.run = run or uuid.uuid4().hex[:12]
        self._host, self._port = ports.split(control)
        self._prefix = f"{self.run}-"
        self._addresses: dict[str, str] = {}
        self._client = Toxiproxy()

    def version(self) -> str:
        """Return the version of the proxy. The first successful call shows that it is ready."""
        return self._call("requesting the version", lambda: str(self._request("GET", "/version").text))

    def create(self, name: str, upstream: str, host: str = ports.HOST) -> str:
        """Create a link to HOST:PORT and return the address on `host` to connect to instead."""
        ports.split(upstream)
        proxy = self._call(
            f"creating link {name}", lambda: self._client.create(upstream, self._prefix + name, f"{host}:0")
        )
        self._addresses[name] = str(proxy.listen)
        return self._addresses[name]

    def adopt(self, name: str) -> str:
        """Use a link that another `Links` object of the same run has created; returns its address."""
        self._addresses[name] = str(self._call(f"finding link {name}", lambda: self._proxy(name)).listen)
        return self._addresses[name]

    def addresses(self) -> dict[str, str]:
        """Return the proxy address to connect to for each link, by the link's name."""
        return dict(self._addresses)

    def cut(self, names: Names, direction: Direction | None = None, *, mode: Mode = "reset") -> None:
        """Cut one link or several until `heal`.

        `reset`: connections end and new ones are refused, as when a process dies. `blackhole`: what is sent is dropped,
        in one direction or both, as when packets are lost; connections stay open. A second cut replaces the first.
        """
        if mode == "reset" and direction is not None:
            raise ValueError("a connection can't be reset in one direction; use mode='blackhole'")
        swallowed: tuple[Direction, ...] = ()
        if mode != "reset":
            swallowed = (direction,) if direction else BOTH
        self._change("cutting", names, partial(self._set, enabled=mode != "reset", swallowed=swallowed))

    def heal(self, names: Names) -> None:
        """Undo every cut, delay and throttle of the named links. Connections that lost bytes end; new ones work."""
        self._change("healing", names, partial(self._set, enabled=True, swallowed=(), unshaped=True))

    def broken(self) -> list[str]:
        """Return the links that are cut, delayed or throttled."""
        links = self._call("listing the links", lambda: self._request("GET", "/proxies").json())
        shown = {name: links.get(self._prefix + name) for name in self._addresses}
        return [name for name, link in shown.items() if link is None or not link["enabled"] or link["toxics"]]

    def latency(self, names: Names, ms: int) -> None:
        """Delay what is sent by `ms` in each direction, until `heal` or another delay."""
        if not 0 <= ms <= config.LATENCY_MS_MAX:
            raise ValueError(f"a link's delay must be 0 to {config.LATENCY_MS_MAX} ms, not {ms}")
        attributes = {"latency": ms, "jitter": 0} if ms else None
        self._change("delaying", names, partial(self._shape, prefix="delay", kind="latency", attributes=attributes))

    def throttle(self, names: Names, kib_per_s: int | None) -> None:
        """Limit the throughput in each direction, until `heal` or another limit; None removes the limit."""
        least = config.BANDWIDTH_KIB_PER_S_MIN
        most = config.BANDWIDTH_KIB_PER_S_MAX
        if kib_per_s is not None and not least <= kib_per_s <= most:
            raise ValueError(f"a link's bandwidth must be {least} to {most} KiB/s, not {kib_per_s}")
        attributes = None if kib_per_s is None else {"rate": kib_per_s}
        self._change("throttling", names, partial(self._shape, prefix="rate", kind="bandwidth", attributes=attributes))

    @contextmanager
    def flap(self, name: str, *, down_s: float, up_s: float, mode: Mode = "reset") -> Iterator[None]:
        """Cut and heal a link in turn during the block, at most FLAP_CUTS_MAX times. Raises the error of a failed
        change.
        """
        self._require_links(name)
        ended = threading.Event()
        failures: list[Exception] = []
        flapping = threading.Thread(target=self._flap, args=(name, down_s, up_s, mode, ended, failures), daemon=True)
        flapping.start()
        try:
            yield
        finally:
            ended.set()
            flapping.join(2 * config.TOXIC_REMOVAL_TIMEOUT_S)  # a cut and a healing
            self.heal(name)
        if failures:
            raise failures[0]

    def close(self) -> None:
        """Remove the links of this object from the proxy."""
        for name in list(self._addresses):
            self._call(f"removing link {name}", lambda name=name: self._proxy(name).destroy())  # type: ignore[misc]
            del self._addresses[name]

    def _flap(
        self, name: str, down_s: float, up_s: float, mode: Mode, ended: threading.Event, failures: list[Exception]
    ) -> None:
        try:
            for _ in range(config.FLAP_CUTS_MAX):
                self.cut(name, mode=mode)
                ended.wait(down_s)
                self.heal(name)
                if ended.wait(up_s):
                    return
        except LinkError as error:
            failures.append(error)

    def _require_links(self, names: Names) -> list[str]:
        """Return the link names as a list. Raises LinkError if a link does not exist."""
        wanted = [names] if isinstance(names, str) else list(names)
        for name in wanted:
            if name not in self._addresses:
                known = ", ".join(sorted(self._addresses)) or "none yet"
                raise LinkError(f"there is no link {name}; there are: {known}")
        return wanted

    def _change(self, action: str, names: Names, change: Callable[[str], None]) -> None:
        """Apply `change` to each named link, then raise one LinkError for all that failed.

        Every change gets the long timeout for removing a Toxiproxy toxic, because it may remove one, or wait in the
        shared thread for another change that does.
        """
        failures: list[LinkError] = []
        for name in self._require_links(names):
            try:
                self._call(f"{action} link {name}", partial(change, name), config.TOXIC_REMOVAL_TIMEOUT_S)
            except LinkError as error:
                failures.append(error)
        if failures:
            raise LinkError("; ".join(map(str, failures))) from failures[0]

    def _call(self, action: str, act: Callable[[], T], timeout_s: float = config.CONTROL_TIMEOUT_S) -> T:
        """Run `act` in the thread that all `Links` share, with this server's address and a timeout."""

        def addressed() -> T:
            self._client.update_api_consumer(self._host, self._port)
            return act()

        try:
            return _CALLER.submit(addressed).result(timeout_s)
        except FutureTimeout as error:
            raise LinkError(f"{action}: the proxy did not respond within {timeout_s} s") from error
        except (requests.RequestException, ProxyExists, NotFound, InvalidToxic, KeyError, ValueError) as error:
            raise LinkError(
                f"{action}: the request to the proxy at {self._host}:{self._port} failed: {error!r}"
            ) from error

    def _request(self, method: str, path: str) -> requests.Response:
        response = requests.request(method, f"http://{self._host}:{self._port}{path}", timeout=config.CONTROL_TIMEOUT_S)
        response.raise_for_status()
        return response

    def _proxy(self, name: str) -> Any:
        proxy = self._client.get_proxy(self._prefix + name)
        if proxy is None:
            raise LinkError(f"the proxy has lost link {name}; was it restarted?")
        return proxy

    def _set(self, name: str, *, enabled: bool, swallowed: tuple[Direction, ...], unshaped: bool = False) -> None:
        """Enable or disable a link, make it drop the bytes in the `swallowed` directions, and verify the result.

        With `unshaped`, also remove its delay and throttle.
        """
        proxy = self._proxy(name)
        wanted = {f"swallow_{direction}" for direction in swallowed}
        if proxy.enabled and not enabled:
            proxy.disable()
        present = {toxic for toxic in proxy.toxics() if toxic.startswith("swallow_")}
        for toxic in present - wanted:
            proxy.destroy_toxic(toxic)
        for direction in swallowed:
            if f"swallow_{direction}" not in present:
                _add(proxy, f"swallow_{direction}", "timeout", direction, {"timeout": 0})
        if unshaped:
            self._shape(name, "delay", "latency", None)
            self._shape(name, "rate", "bandwidth", None)
        if enabled and not proxy.enabled:
            proxy.enable()
        self._check(name, enabled, wanted)

    def _check(self, name: str, enabled: bool, wanted: set[str]) -> None:
        proxy = self._proxy(name)
        present = {toxic for toxic in proxy.toxics() if toxic.startswith("swallow_")}
        if proxy.enabled != enabled or present != wanted:
            raise LinkError(
                f"link {name} should be enabled={enabled} with the toxics {wanted}, "
                f"but is enabled={proxy.enabled} with {present}"
            )

    def _shape(self, name: str, prefix: str, kind: str, attributes: dict[str, int] | None) -> None:
        """Replace a link's Toxiproxy toxics of one kind in both directions, or remove them if `attributes` is None."""
        proxy = self._proxy(name)
        present = proxy.toxics()
        for direction in BOTH:
            toxic = f"{prefix}_{direction}"
            if toxic in present:
                proxy.destroy_toxic(toxic)
            if attributes:
                _add(proxy, toxic, kind, direction, attributes)
        found = {toxic for toxic in proxy.toxics() if toxic.startswith(f"{prefix}_")}
        if len(found) != (len(BOTH) if attributes else 0):
            raise LinkError(f"link {name} should have {kind} {attributes}, but the proxy shows {sorted(found)}")


def _add(proxy: Any, name: str, kind: str, stream: Direction, attributes: dict[str, int]) -> None:
    proxy.add_toxic(name=name, type=kind, stream=stream, attributes=attributes)
