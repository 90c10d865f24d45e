# The disk of a Debian server from day to day: `bash debian.sh DAYS UPGRADE_DAY`, in an empty directory. debian.py runs it
# in namespaces of its own, so that no mount or process outlives it.
#
#   base.qcow2   the base image, from debootstrap and its default mirror
#   new.qcow2    a server that has booted from it, and written a day's log
#   1.qcow2 ...  another server, with PostgreSQL; each file holds the changes since the file before it
set -euo pipefail
days=$1 upgrade_day=$2 release=bookworm
export DEBIAN_FRONTEND=noninteractive PATH=$PATH:/usr/sbin:/sbin

attach() { mount -o loop disk root && mount -t proc proc root/proc; }
inside() { chroot root "$@"; }
apt_get() { inside apt-get -q -y --no-install-recommends -o Dpkg::Options::=--force-unsafe-io "$@"; }
postgres() { inside runuser -u postgres -- env -C / "$@"; }
database() { inside sh -c "pg_ctlcluster \$(ls /etc/postgresql) main $1"; }

# keep NAME EARLIER: the clusters in which the disk differs from EARLIER.qcow2.
keep() {
    umount -R root
    qemu-img create -q -f qcow2 -F raw -b disk "$1.qcow2"
    qemu-img rebase -F qcow2 -b "$2.qcow2" "$1.qcow2"
}

# log DAY: a line for each of 50,000 requests, about 5 MiB.
log() {
    awk -v day="$1" 'BEGIN {
        srand(day)
        for (n = 0; n < 50000; n++)
            printf "day %d %05d INFO shop.orders request=%08x%08x client=192.0.2.%d GET /orders/%d status=200 ms=%d\n",
                day, n * 1.728, rand() * 2^31, rand() * 2^31, rand() * 255, rand() * 10^6, rand() * 900
    }' >>root/var/log/shop.log
}

mkdir root
truncate -s 4G disk
mke2fs -q -t ext4 disk
mount -o loop disk root
debootstrap $release root
printf '#!/bin/sh\nexit 101\n' | install /dev/stdin root/usr/sbin/policy-rc.d # packages start no services
printf '/var/log/shop.log {\nrotate 7\ncompress\ndelaycompress\n}\n' >root/etc/logrotate.d/shop
cp /etc/hosts root/etc/ # it may name the mirror
apt_get clean
fstrim root
umount root
qemu-img convert -f raw -O qcow2 disk base.qcow2

attach
log 0
keep new base
qemu-img convert -O raw base.qcow2 disk

earlier=base
for day in $(seq "$days"); do
    attach
    if [ "$day" = 1 ]; then
        apt_get update
        apt_get install postgresql
        # No port, and no /dev/shm. Without waits for the disk, a day's transactions take seconds.
        printf '%s\n' "listen_addresses = ''" 'dynamic_shared_memory_type = mmap' 'synchronous_commit = off' \
            >"$(echo root/etc/postgresql/*/main/conf.d)/bench.conf"
    elif [ "$day" = "$upgrade_day" ]; then
        mirror=$(awk '{print $2; exit}' root/etc/apt/sources.list)
        printf 'deb %s main\n' "$mirror $release-updates" "$mirror-security $release-security" >>root/etc/apt/sources.list
        apt_get update
        apt_get upgrade
        apt_get install git python3
    fi
    database start
    [ "$day" != 1 ] || postgres pgbench --quiet --initialize --scale 10
    postgres pgbench --no-vacuum --transactions 10000 --random-seed "$day"
    database stop
    [ "$day" = 1 ] || inside logrotate --force /etc/logrotate.conf
    log "$day"
    keep "$day" $earlier
    earlier=$day
done
rm disk
rmdir root
