#!/bin/sh
# Prints what the action `plan` must know of a machine, and no secret. It changes nothing, and needs no Python.
set -e
[ "$(id -u)" = 0 ] || { echo "This is not root: set ansible_user: root, or ansible_become: true."; exit 1; }
{ command -v apt-get >/dev/null && [ -d /run/systemd/system ]; } || { echo "This is no Debian with systemd."; exit 1; }

echo "==> version"
dpkg-query --show --showformat '${db:Status-Status} ${Version}\n' raftreg 2>/dev/null | sed -n 's/^installed //p'
for file in /var/lib/raftreg/*/tls/ca.pem /etc/zonegw/tls/ca.pem /etc/zonegw/group-authority/ca.pem; do
    [ ! -e "$file" ] || { echo "==> $file"; cat "$file"; echo; }
done
for file in /var/lib/raftreg/*/raftreg.toml* /var/lib/raftreg/*/store/data.mdb /etc/zonegw/zonegw.toml*; do
    [ ! -e "$file" ] || echo "==> $file"
done
echo "==> gateway"
grep -s '^zone = \|^group\.name = ' /etc/zonegw/zonegw.toml.ansible || true
echo "==> proxies"
grep -qs IMAGES_BIND /etc/haproxy/haproxy.cfg || grep -sE '^\s*(frontend|listen)\s' /etc/haproxy/haproxy.cfg || true
echo "==> end"
