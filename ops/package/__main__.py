"""`python -m ops.package` (`make package`): build the wheel and its archive, the Debian package and the image.

What this machine can't build is skipped, with the reason. The exit status is 1 if a build fails.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from pathlib import Path

from chaos.checkout import ROOT
from ops.package import deb, image, release, wheel_archive

STEPS = ("wheel", "deb", "image")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("last", nargs="?", choices=STEPS, default=STEPS[-1], help="stop after this one")
    parser.add_argument("--base", metavar="IMAGE", help="base image; default: that of this machine's distribution")
    parser.add_argument("--into", type=Path, default=ROOT / "dist", metavar="DIR", help="default: dist")
    options = parser.parse_args()
    into = options.into.resolve()
    steps = STEPS[: STEPS.index(options.last) + 1]
    # The guide installs raftreg_*.deb, so there must be only one.
    for old in [
        file for pattern in ("raftreg-*.whl", "raftreg_*.deb", "raftreg_*.tar*") for file in into.glob(pattern)
    ]:
        old.unlink()
    # Each is made of the one before.
    builds: dict[str, Callable[[Path], Path]] = {
        "wheel": lambda source: release.build_wheel(source, into),
        "deb": lambda wheel: deb.build(wheel, into),
        "image": lambda package: image.build(package, options.base),
    }
    built = ROOT
    for number, step in enumerate(steps):
        try:
            built = builds[step](built)
            files = [built, wheel_archive.build(built)] if step == "wheel" else [built]
        except release.Skipped as reason:
            print(f"package: skipped {' and '.join(steps[number:])}: {reason}")
            break
        except release.BuildError as error:
            print(f"package: {error}", file=sys.stderr)
            return 1
        for file in files:
            print(f"package: {file} ({file.stat().st_size / 1e6:.1f} MB)", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
