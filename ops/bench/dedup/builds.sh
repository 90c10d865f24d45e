# Two builds of a Debian base image, each on a new disk: `bash builds.sh`, in an empty directory. debian.py runs it in
# namespaces of its own.
#
#   release.qcow2  the packages of the release, with a kernel, cloud-init and an SSH server
#   updated.qcow2  the same with the updates and security updates since then
#   NAME.packages  the packages of each, with their versions and installed KiB
set -euo pipefail
release=bookworm
export DEBIAN_FRONTEND=noninteractive PATH=$PATH:/usr/sbin:/sbin

apt_get() { chroot root apt-get -q -y --no-install-recommends -o Dpkg::Options::=--force-unsafe-io "$@"; }

mkdir root
for build in release updated; do
    truncate -s 2G disk
    mke2fs -q -t ext4 disk
    mount -o loop disk root
    debootstrap $release root
    mount -t proc proc root/proc
    printf '#!/bin/sh\nexit 101\n' | install /dev/stdin root/usr/sbin/policy-rc.d # packages start no services
    cp /etc/hosts root/etc/ # it may name the mirror
    if [ $build = updated ]; then
        mirror=$(awk '{print $2; exit}' root/etc/apt/sources.list)
        printf 'deb %s main\n' "$mirror $release-updates" "$mirror-security $release-security" >>root/etc/apt/sources.list
    fi
    apt_get update
    apt_get upgrade
    apt_get install "linux-image-cloud-$(chroot root dpkg --print-architecture)" cloud-init openssh-server
    apt_get clean
    rm -r root/var/lib/apt/lists/*
    chroot root dpkg-query --show --showformat '${Package} ${Version} ${Installed-Size}\n' >$build.packages
    sync -f root # fstrim skips blocks whose release is not committed
    fstrim root
    umount -R root
    qemu-img convert -f raw -O qcow2 disk $build.qcow2
    rm disk
done
rmdir root
