"""The container image: the Debian package on a Debian base image, as an archive for `docker load` or `podman load`."""

from __future__ import annotations

import platform
import shutil
import tempfile
from pathlib import Path

from chaos.checkout import ROOT
from ops.package.release import BuildError, Skipped, run

CONTAINERFILE = ROOT / "ops/deploy/container/Containerfile"
_BUILDERS = ("docker", "podman", "buildah")


def build(package: Path, base: str | None = None) -> Path:
    """Build the image beside the package, and return the archive. Raises Skipped and BuildError.

    The default of `base` is the official image of this machine's distribution, for which the package was built.
    """
    builder = next(filter(_works, _BUILDERS), None)
    if builder is None:
        raise Skipped(f"none of {', '.join(_BUILDERS)} is installed and works")
    system = platform.freedesktop_os_release()
    base = base or f"{system['ID']}:{system.get('VERSION_CODENAME', 'latest')}"
    _ensure_base_image(builder, base)
    names = names_of(package)
    archive = package.with_suffix(".image.tar")
    with tempfile.TemporaryDirectory(prefix="raftreg-image-") as context:
        shutil.copy(package, Path(context, "raftreg.deb"))
        tags = [f"--tag={name}" for name in names]
        run(builder, "build", "--file", CONTAINERFILE, "--build-arg", f"BASE={base}", *tags, context)
    archive.unlink(missing_ok=True)
    if builder == "buildah":
        run(builder, "push", names[0], f"docker-archive:{archive}:{names[0]}")  # it can write only one name
    else:
        run(builder, "save", "--output", archive, *names)
    return archive


def names_of(package: Path) -> tuple[str, str]:
    """Return the names of a package's image: raftreg:VERSION, which the Helm chart uses, and raftreg:VERSION-BUILD."""
    version = run("dpkg-deb", "--field", package, "Version").strip().partition("+")[0]
    return f"raftreg:{version.rpartition('-')[0]}", f"raftreg:{version}"


def _works(builder: str) -> bool:
    """Return whether a builder can be used. The command `docker` may be installed without an engine."""
    try:
        run(builder, "info")
    except BuildError:
        return False
    return True


def _ensure_base_image(builder: str, base: str) -> None:
    """Pull the base image unless the builder has it. Raises Skipped."""
    try:
        run(builder, "inspect", "--type", "image", base)
    except BuildError:
        try:
            run(builder, "pull", base)
        except BuildError as error:
            reason = str(error).splitlines()[-1]
            raise Skipped(f"{builder} can't get the base image {base}; name another with --base. {reason}") from error
