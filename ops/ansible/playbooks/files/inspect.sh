#!/bin/sh
# Prints what the action `plan` must know of a machine, and no secret. It changes nothing, and needs no Python.
set -e
[ "$(id -u)" = 0 ] || { echo "This is not root: set ansible_user: root, or ansible_become: true."; exit 1; }
[ -d /run/systemd/system ] || { echo "This system does not run systemd."; exit 1; }

echo "==> system"
. /etc/os-release
printf %s "$ID${VERSION_ID:-$VERSION_CODENAME}" | tr -cd 'a-z0-9.'
echo " $(! command -v apt-get >/dev/null || dpkg --print-architecture)"
echo "==> python"
for python in /usr/bin/python3 /usr/bin/python3.[1-9][0-9] /usr/local/bin/python3; do
    ! "$python" -Ic 'import tomllib' 2>/dev/null || { echo "$python"; break; }
done
echo "==> programs"
for program in python3 haproxy openssl tar; do
    ! command -v $program >/dev/null || echo $program
done
echo "==> version"
if [ -e /opt/raftreg/version ]; then
    # An upgrade of the operating system may have taken its Python away.
    echo "$(cat /opt/raftreg/version)$(/opt/raftreg/bin/python -Ic 'import lmdb' 2>/dev/null || echo .broken)"
else
    dpkg-query --show --showformat '${db:Status-Status} ${Version}\n' raftreg 2>/dev/null | sed -n 's/^installed //p'
fi
echo "==> running"
systemctl list-units --plain --no-legend --state=running 'raftreg@*' zonegw.service | cut -d' ' -f1
echo "==> time"
date +%s
for file in /var/lib/raftreg/*/tls/ca.pem /etc/zonegw/tls/ca.pem /etc/zonegw/group-authority/ca.pem; do
    [ ! -e "$file" ] || { echo "==> $file"; cat "$file"; echo; }
done
for file in /etc/zonegw/tls/cert.pem /var/lib/zonegw/renewed-*.pem; do
    [ ! -f "$file" ] || { echo "==> $file"; sed -n '/^-----BEGIN CERTIFICATE/,/^-----END CERTIFICATE/p' "$file"; echo; }
done
for file in /var/lib/raftreg/*/raftreg.toml* /var/lib/raftreg/*/store/data.mdb /var/lib/raftreg/*/bootstrap \
    /etc/zonegw/zonegw.toml* /var/lib/zonegw/store/data.mdb /var/lib/zonegw/replica/store/data.mdb \
    /var/lib/zonegw/bootstrap /etc/systemd/system/multi-user.target.wants/raftreg@*; do
    [ ! -e "$file" ] || echo "==> $file"
done
login=/etc/raftreg/clouds.yaml
if [ -e $login ]; then
    echo "==> $login"
    grep -q '^# Written by raftreg.cloud.deploy' $login && echo playbook || echo hand
fi
echo "==> gateway"
grep -s '^zone = \|^group\.name = \|^images\.tls_cert = ' /etc/zonegw/zonegw.toml.ansible || true
echo "==> group"
grep -s '^group\.name = ' /etc/zonegw/zonegw.toml || true
echo "==> proxies"
grep -qs IMAGES_BIND /etc/haproxy/haproxy.cfg || grep -sE '^\s*(frontend|listen)\s' /etc/haproxy/haproxy.cfg || true
echo "==> end"
