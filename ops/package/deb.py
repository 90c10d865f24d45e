"""The Debian package: the product and its dependencies in /usr/lib/raftreg, for the python3 of this Debian release."""

from __future__ import annotations

import gzip
import hashlib
import importlib.metadata
import platform
import re
import shutil
import string
import tempfile
from pathlib import Path

from chaos.checkout import ROOT
from ops.dev import setup
from ops.package import manuals, release
from ops.package.release import BuildError, Skipped, run

PYTHON = "/usr/bin/python3"
ENVIRONMENT = "usr/lib/raftreg"
DEPLOY = ROOT / "ops" / "deploy"
COLLECTION = "ansible_collections/raftreg/cloud"
_SOURCES = Path(__file__).parent / "debian"
_SCRIPTS = ("postinst", "prerm", "postrm")
_LAUNCHER = """\
#!/{environment}/bin/python -I
import sys

from {program}.cli.main import main

sys.exit(main())
"""


def build(wheel: Path, into: Path) -> Path:
    """Build the package, and return its path. Raises Skipped and BuildError."""
    if not (shutil.which("dpkg-deb") and Path(PYTHON).exists()):
        raise Skipped(f"it needs dpkg-deb and {PYTHON}: build it on the Debian release that will run it")
    python = Path(PYTHON).resolve()
    if run(python, "-I", "-c", "import sys; print(sys.version_info >= (3, 11))").strip() != "True":
        raise Skipped(f"{PYTHON} is older than 3.11: build it on Debian 12 or later")
    revision, date = last_commit()
    found = platform.freedesktop_os_release()
    product = importlib.metadata.version("raftreg")
    # As inspect.sh of the Ansible collection names a host's system. Debian's testing has no number.
    system = re.sub("[^a-z0-9.]", "", found["ID"] + found.get("VERSION_ID", found.get("VERSION_CODENAME", "")))
    fields = {
        "version": f"{product}-{revision}+{system}",
        "architecture": run("dpkg", "--print-architecture").strip(),
        "python": python.name,
        # pip chooses wheels for the C library of this machine.
        "libc": run("getconf", "GNU_LIBC_VERSION").split()[1],
    }
    package = into / f"raftreg_{product}_{system}_{fields['architecture']}.deb"
    with tempfile.TemporaryDirectory(prefix="raftreg-deb-") as directory:
        root = Path(directory)
        release.install(wheel, setup.LOCKS, root / ENVIRONMENT, str(python))
        # The services can't write there, and would compile every module at every start.
        compiling = ("-q", "-s", root, "-p", "/", "--invalidation-mode", "checked-hash", root / ENVIRONMENT / "lib")
        run(python, "-I", "-m", "compileall", *compiling)
        add_files(root, date)
        _add_control(root, fields)
        run("chmod", "-R", "u+w,go=u-w", root)
        run("dpkg-deb", "--root-owner-group", "-Zgzip", "-z6", "--build", root, package)
    return package


def last_commit() -> tuple[str, str]:
    """Return the number of commits and the date of the last. With that number, apt sees a later build as an upgrade."""
    try:
        return run("git", "rev-list", "--count", "HEAD").strip(), run("git", "log", "-1", "--format=%cs").strip()
    except BuildError:
        return "1", ""


def add_files(root: Path, date: str, environment: str = ENVIRONMENT) -> None:
    """Add all but the Python `environment`: commands, units, manual and deployment files."""
    share = root / "usr/share"
    documents = root / "usr/share/doc/raftreg"
    for program in manuals.PARSERS:
        _write(root / "usr/bin" / program, _LAUNCHER.format(environment=environment, program=program).encode(), 0o755)
    for name, text in manuals.files(date):
        if name.startswith("man/"):
            _write(share / f"{name}.gz", gzip.compress(text.encode(), mtime=0))
        else:
            _write(share / name, text.encode())
    shutil.copytree(DEPLOY / "systemd", root / "lib/systemd/system")
    shutil.copytree(DEPLOY, share / "raftreg", ignore=shutil.ignore_patterns("systemd", "__pycache__"))
    add_collection(share / "ansible/collections")
    (share / "raftreg/ansible").symlink_to(f"../ansible/collections/{COLLECTION}")
    add_documents(documents)


def add_collection(collections: Path) -> Path:
    """Install ops/ansible into a directory in which Ansible looks for collections, and return its place."""
    shutil.copytree(ROOT / "ops" / "ansible", collections / COLLECTION, ignore=shutil.ignore_patterns("__pycache__"))
    return collections / COLLECTION


def add_documents(documents: Path) -> None:
    """Install the manual without the level `docs`: alerts and units name /usr/share/doc/raftreg/guide."""
    shutil.copytree(ROOT / "docs", documents)
    (documents / "deploy").symlink_to("../../raftreg")
    shutil.copy(ROOT / "LICENSE", documents / "copyright")
    for name in ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"):
        shutil.copy(ROOT / name, documents)
    for page in [*documents.glob("*.md"), *documents.glob("*/*.md")]:
        text = page.read_text(encoding="utf-8").replace("](docs/", "](").replace("../ops/deploy", "deploy")
        page.write_text(re.sub(r"\.\./(SECURITY|CHANGELOG|CONTRIBUTING|README)\.md", r"\1.md", text), encoding="utf-8")


def _add_control(root: Path, fields: dict[str, str]) -> None:
    files = sorted(file for file in root.rglob("*") if file.is_file() and not file.is_symlink())
    digests = {file: hashlib.md5(file.read_bytes(), usedforsecurity=False).hexdigest() for file in files}
    sums = (f"{digest}  {file.relative_to(root)}\n" for file, digest in digests.items())
    _write(root / "DEBIAN/md5sums", "".join(sums).encode())
    control = string.Template((_SOURCES / "control").read_text(encoding="utf-8"))
    size_kib = sum(file.stat().st_size for file in files) // 1024
    _write(root / "DEBIAN/control", control.substitute(fields, size_kib=size_kib).encode())
    for name in _SCRIPTS:
        _write(root / "DEBIAN" / name, (_SOURCES / name).read_bytes(), 0o755)


def _write(file: Path, content: bytes, mode: int = 0o644) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)
    file.chmod(mode)
