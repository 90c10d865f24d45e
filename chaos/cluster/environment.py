"""Prepares the environment of child processes, so that the caller's variables don't change their behaviour.

`clean` is for all our programs. `for_pip` keeps the proxies and certificates that pip needs.
"""

from __future__ import annotations

import locale
import os
import resource
from collections.abc import Mapping

# Three peers, two gateways and a few hundred client connections need this many in one process.
OPEN_FILES_MIN = 1024
# More is never needed, and on some systems a high limit makes every process slower.
OPEN_FILES_MAX = 65536

# OpenStack credentials, interpreter and tool settings, and settings of our own programs.
_DROPPED_PREFIXES = ("OS_", "PYTHON", "PYTEST_", "MYPY", "RUFF_", "RAFTREG_", "ZONEGW_", "LC_", "MAKE")
_DROPPED = {"LANG", "LANGUAGE", "MFLAGS", "VIRTUAL_ENV", "CDPATH", "BASH_ENV", "ENV"}
_PROXIES = {"http_proxy", "https_proxy", "ftp_proxy", "all_proxy", "no_proxy"}
# They would install packages elsewhere, or add conditions that the lock files don't have.
_PIP_DROPPED = {
    "PIP_TARGET",
    "PIP_PREFIX",
    "PIP_ROOT",
    "PIP_CONSTRAINT",
    "PIP_BUILD_CONSTRAINT",
    "PIP_REQUIREMENT",
    "PIP_EDITABLE",
    "PIP_NO_DEPS",
    "PIP_DRY_RUN",
    "PIP_PYTHON",
    "PIP_REQUIRE_HASHES",
    "PIP_ONLY_BINARY",
    "PIP_NO_BINARY",
}


def clean(environ: Mapping[str, str]) -> dict[str, str]:
    """Return `environ` without the variables that could change our programs' behaviour, and with UTF-8 enforced."""
    kept = {
        name: value
        for name, value in environ.items()
        if name not in _DROPPED and name.lower() not in _PROXIES and not name.startswith(_DROPPED_PREFIXES)
    }
    return kept | {"PYTHONUTF8": "1", "LC_ALL": _utf8_locale()}


def clean_own() -> None:
    """Remove from this process's environment the variables that could change our programs' behaviour."""
    for name in set(os.environ) - set(clean(os.environ)):
        del os.environ[name]


def for_pip(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for pip: as from `clean`, but with the caller's proxies, certificates and package
    sources.
    """
    proxies = {name: value for name, value in environ.items() if name.lower() in _PROXIES}
    kept = {name: value for name, value in (clean(environ) | proxies).items() if name not in _PIP_DROPPED}
    return kept | {"PIP_USER": "0", "PIP_DISABLE_PIP_VERSION_CHECK": "1", "PIP_NO_INPUT": "1"}


def raise_open_files_limit() -> int:
    """Raise the limit of open files as far as useful and permitted; returns the new limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit, ceiling in _limits_to_try(soft, hard):
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, ceiling))
        except (ValueError, OSError):
            continue
        break
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return OPEN_FILES_MAX if soft == resource.RLIM_INFINITY else soft


def open_files_advice(limit: int) -> str:
    """Return a message that explains how to raise a limit of open files that is too low."""
    return (
        f"Only {limit} files may be open at once (ulimit -n) and the hard limit forbids more; {OPEN_FILES_MIN} are "
        f"needed. Raise it, then run make again in a new login:\n"
        f"  Linux:  echo '* - nofile {OPEN_FILES_MAX}' | sudo tee /etc/security/limits.d/nofile.conf\n"
        f"  macOS:  sudo launchctl limit maxfiles {OPEN_FILES_MAX} {OPEN_FILES_MAX}"
    )


def _limits_to_try(soft: int, hard: int) -> list[tuple[int, int]]:
    """Return the (soft, hard) limits of open files to try, best first.

    Only root may raise the hard limit, and macOS has a further limit of its own.
    """
    infinity = resource.RLIM_INFINITY
    if soft == infinity or soft >= OPEN_FILES_MAX:
        return []
    wanted = [OPEN_FILES_MAX, 10240, 4096, OPEN_FILES_MIN]
    within = [(n, hard) for n in [*wanted, hard] if n != infinity and (hard == infinity or n <= hard) and n > soft]
    beyond = [(n, n) for n in wanted if hard != infinity and hard < OPEN_FILES_MIN <= n]
    return beyond + sorted(within, reverse=True)


def _utf8_locale() -> str:
    """Return a common UTF-8 locale that this system has, or else "C" (PYTHONUTF8 is then enough)."""
    before = locale.setlocale(locale.LC_CTYPE)
    try:
        for name in ("C.UTF-8", "C.utf8", "en_US.UTF-8"):
            try:
                locale.setlocale(locale.LC_CTYPE, name)
            except locale.Error:
                continue
            return name
        return "C"
    finally:
        locale.setlocale(locale.LC_CTYPE, before)
