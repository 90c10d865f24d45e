#!/bin/sh
# Installs the packages that are missing, and each .deb file, given by its path. It needs no Python.
set -e
# On other systems, the plan has checked that the programs are there.
command -v apt-get >/dev/null || exit 0
export DEBIAN_FRONTEND=noninteractive
for package; do
    shift
    [ "$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] ||
        set -- "$@" "$package"
done
[ $# != 0 ] || exit 0
echo "Installing $*"
install() { apt-get install --yes --quiet --no-install-recommends --no-remove -o DPkg::Lock::Timeout=300 "$@"; }
# A new machine has no lists of packages, or outdated ones.
install --download-only "$@" || apt-get update --quiet
install "$@"
