#!/bin/sh
# Installs or upgrades raftreg on a Linux with systemd, as root: sh install.sh [PYTHON]
# pip fetches the tested dependencies from the index that it is configured for. Running services are restarted.
set -eu
umask 022
fail() { echo "raftreg: $1" >&2; exit 1; }
python=${1:-python3}
here=$(cd "$(dirname "$0")" && pwd)
[ "$(id -u)" = 0 ] || fail "run this as root"
[ ! -e /usr/lib/raftreg/pyvenv.cfg ] || fail "the Debian package is installed; run 'apt remove raftreg' first"
"$python" -Ic 'import tomllib, ensurepip' 2>/dev/null ||
    fail "$python is older than 3.11, or lacks venv. Install python3-venv, or name another: sh $0 PYTHON"

# A new environment each time, so that a failure leaves the installed release as it is.
mkdir -p /opt
new=$(mktemp -d /opt/raftreg-XXXXXX)
trap 'rm -rf "$new"' EXIT
chmod 755 "$new"
"$python" -Im venv "$new"
case $(readlink -f "$new/bin/python") in
/home/* | /root/*) fail "the services can't see a Python in a home directory; name another: sh $0 /usr/bin/python3" ;;
esac
install() { "$new/bin/python" -Im pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation "$@"; }
install --require-hashes -r "$here/build.txt"
install --require-hashes -r "$here/requirements.txt"
install --no-index "$here"/raftreg-*.whl

rm -rf /usr/share/raftreg /usr/share/doc/raftreg /usr/share/ansible/collections/ansible_collections/raftreg
cp -R "$here/usr" /
trap - EXIT
old=$(readlink /opt/raftreg) || [ ! -e /opt/raftreg ] || mv -Tv /opt/raftreg /opt/raftreg.old
ln -sfn "$new" /opt/raftreg
sh "$here/postinst" configure
cp "$here/version" "$new"
case $old in /opt/raftreg-??????) rm -rf "$old" ;; esac
echo "raftreg: installed $(cat "$here/version")"
