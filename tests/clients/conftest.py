"""A cluster of real processes whose zone fra can be isolated, and the unmodified clients in it.

The cluster is created once. `place` runs the tests of a module twice: online, and isolated from the registry and the
other zone. After a zone is healed, all writes of its clients must reach the registry, with none parked.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.cluster.cluster import Cluster
from chaos.cluster.ports import split
from ops.dev import setup
from tests.harness import network
from tests.harness.clients.driving import Commands, Libraries, Library, Shell
from tests.harness.clients.servers import Identity, serving, serving_files
from tests.harness.clients.zone import (
    DATA,
    FETCH_IDLE_S,
    GATEWAY,
    Person,
    Place,
    cut_off,
    glance_of,
    openstack_of,
    soon,
)
from tests.harness.gateway import COPIES_BY_MEMBERS
from zonegw.identity.static_tokens import create_token


@pytest.fixture(scope="package")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The clients' home directory. Skips the test where their environment cannot be installed."""
    try:
        with network.installing_packages():
            setup.prepare(setup.CLIENTS)
    except setup.SetupError as error:
        pytest.skip(f"the clients' environment can't be made: {error}")
    return tmp_path_factory.mktemp("home")


@pytest.fixture(scope="package")
def shell(home: Path) -> Iterator[Shell]:
    shell = Shell(home)
    yield shell
    shell.close()


@pytest.fixture(scope="package")
def libraries(home: Path) -> Iterator[Libraries]:
    libraries = Libraries(home)
    yield libraries
    libraries.close()


@pytest.fixture(scope="package")
def identity(home: Path) -> Iterator[str]:
    """URL of an identity service. It hides projects from tenants, so clients use a given name as the ID."""
    with serving(Identity) as url:
        yield url


@pytest.fixture(scope="package")
def source(home: Path) -> Iterator[str]:
    """URL of a server outside the zone that offers DATA as /image."""
    offered = home / "offered"
    offered.mkdir()
    (offered / "image").write_bytes(DATA)
    with serving_files(offered) as url:
        yield url


@pytest.fixture(scope="package")
def cluster(source: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One registry peer is enough, because the tests concern the zone."""
    limits = {"fetch_idle_max_s": FETCH_IDLE_S}
    cluster = Cluster(tmp_path_factory.mktemp("cluster"), proxied=True, peers=("a",), gateway_limits=limits)
    try:
        cluster.prepare()
        for gateway in cluster.gateways:
            allow(source, cluster.wiring.gateway_dir(gateway) / "zonegw.toml")
        cluster.start_and_wait(*cluster.peers)
        cluster.start_gateways()
        yield cluster
    finally:
        cluster.stop()


def allow(source: str, config: Path) -> None:
    """Allow a gateway to import from the source, which has a private address and an unusual port."""
    _, port = split(source.removeprefix("http://"))
    with config.open("a") as file:
        file.write(COPIES_BY_MEMBERS)
        file.write(f'\n[import.web_download]\nallowed_ports = [{port}]\nallow_internal = ["127.0.0.1/32"]\n')


def a_person(cluster: Cluster, project: str, *roles: str) -> Person:
    tokens = cluster.wiring.gateway_dir(GATEWAY) / "tokens.json"
    return Person(project, create_token(tokens, user=project, project=project, roles=list(roles)))


@pytest.fixture(scope="package")
def a_place(cluster: Cluster, libraries: Libraries, home: Path) -> Place:
    """fra, online, with two images that it knows from ams."""
    ams, fra = cluster.zones["ams"], cluster.zones["fra"]
    glance = libraries.glanceclient(ams.url, ams.token)
    formats = {"disk_format": "raw", "container_format": "bare"}
    empty, full = (glance.images.create(name=name, **formats)["id"] for name in ("of ams", "data of ams"))
    file = home / "data of ams"
    file.write_bytes(DATA)
    glance.images.upload(full, file)
    place = Place(
        cluster, fra.url, Person("demo", fra.token), a_person(cluster, "other", "member"),
        a_person(cluster, "admin", "admin"), empty, full, cut_off=False,
    )  # fmt: skip
    soon(lambda: b'"active"' in place.ask("GET", f"/v2/images/{full}")[1], "fra knows the images of ams")
    return place


@pytest.fixture(scope="module", params=["online", "cut off"])
def place(request: pytest.FixtureRequest, a_place: Place) -> Iterator[Place]:
    """fra with and without its links to the registry and to ams."""
    if request.param == "online":
        yield a_place
    else:
        with cut_off(a_place) as place:
            yield place


@pytest.fixture(scope="module")
def place_cut_off(a_place: Place) -> Iterator[Place]:
    with cut_off(a_place) as place:
        yield place


@pytest.fixture
def glance(place: Place, shell: Shell) -> Commands:
    """The glance command for alice."""
    return glance_of(place, shell, place.alice)


@pytest.fixture
def openstack(place: Place, shell: Shell, identity: str) -> Commands:
    """The openstack command for alice."""
    return openstack_of(place, shell, place.alice, OS_IDENTITY_ENDPOINT_OVERRIDE=identity)


@pytest.fixture
def library(place: Place, libraries: Libraries) -> Library:
    """glanceclient as a service uses it, for alice."""
    return libraries.glanceclient(place.url, place.alice.token)


@pytest.fixture
def sdk(place: Place, libraries: Libraries) -> Library:
    return libraries.sdk(place.url, place.alice.token)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A file with the data of an image."""
    file = tmp_path / "image data"
    file.write_bytes(DATA)
    return file
