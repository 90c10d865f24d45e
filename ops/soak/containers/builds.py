"""The container images of a node. All are built there, and none is pulled."""

from __future__ import annotations

from pathlib import Path

from chaos.checkout import ROOT
from ops.package import deb, release
from ops.package.image import names_of
from ops.soak import releases
from ops.soak.containers.node import Shell

_BASES = """
tar -C /base --exclude '*.deb' --exclude ./root/.ssh -c . | podman import --quiet - localhost/base
tar -C /usr/bin -ch catatonit | podman import --quiet --change 'ENTRYPOINT ["/catatonit", "-P"]' - localhost/pause
tar -ch /usr/local/bin/prometheus $(ldd /usr/local/bin/prometheus | grep -o '/[^ ]*') |
    podman import --quiet --change 'ENTRYPOINT ["/usr/local/bin/prometheus"]' \
    - localhost/prometheus
"""
# With this isolation, Podman sets up no network for a build.
_BUILD = """
BUILDAH_ISOLATION=chroot BUILDAH_LAYERS=false PYTHONPATH=/src python3 -c '
import pathlib, sys
from ops.package import image
image.CONTAINERFILE = pathlib.Path(sys.argv[2], "ops/deploy/container/Containerfile")
image.build(pathlib.Path(sys.argv[1]), "localhost/base")' {package} {source}
"""
_PROGRAM = """#!/bin/sh
exec podman run --rm --network host --user root --volume "$PWD:$PWD" --workdir "$PWD" {image} {program} "$@"
"""


def build_bases(shell: Shell) -> None:
    """Make the images `base` of debootstrap's Debian, `pause`, and `prometheus` of Debian's program."""
    shell.sh(_BASES)


def build_current(shell: Shell) -> None:
    """Fill `dist` as `make package` does. The image keeps no name until its archive is loaded.

    The node is of another Debian release than the package, so its commands `raftreg` and `zonegw` run in the image.
    """
    image = _build_image(shell, deb.build(release.build_wheel(ROOT, shell.path("dist")), shell.path("dist")), "/src")
    identity = shell.sh(f"podman images --quiet {image} | uniq; podman untag {image}")
    for program in ("raftreg", "zonegw"):
        (file := shell.root / "usr/local/bin" / program).write_text(_PROGRAM.format(image=identity, program=program))
        file.chmod(0o755)


def build_earlier(shell: Shell) -> None:
    """Build the image of the previous release. Its package is then in `release`, and its tree in `release/source`."""
    package, _ = releases.build_earlier_package(shell.path("release"), None)
    _build_image(shell, package, "~/release/source")


def _build_image(shell: Shell, package: Path, source: str) -> str:
    shell.sh(_BUILD.format(package=f"/{package.relative_to(shell.root)}", source=source), for_apt=True)
    return names_of(package)[0]
