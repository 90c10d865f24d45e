# Process 1 of a node, in new namespaces. The working directory becomes its root. It ends when its input is closed.
mount --bind . .
cd "$PWD"
mkdir old src base conda
mount --bind -o ro "$CHECKOUT" src
mount --bind -o ro "$BASE" base
mount --bind -o ro "$CONDA" conda

mount -t tmpfs none run
mount -t tmpfs -o mode=755 none dev
mkdir dev/pts dev/shm
cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} dev
mount -t devpts -o newinstance none dev/pts
ln -s pts/ptmx dev/ptmx
ln -s null dev/kmsg

mount -t sysfs -o ro none sys
mount -t tmpfs none sys/fs/cgroup
for controller in $CONTROLLERS; do
    mkdir sys/fs/cgroup/$controller
    mount -t cgroup -o ${controller/systemd/none,name=systemd} none sys/fs/cgroup/$controller
done

# The kernel's settings are read-only, except those of the node's own network.
mount -t proc none proc
mount --bind proc/sys/net proc/sys/net
mount --rbind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
# A kubelet would set these for the whole kernel. It gets plain files.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p run)
    echo ${setting#*=} >$file
    mount --bind $file proc/sys/${setting%=*}
done

# Services need a default route. Both ends of its link are in the node, so it leads nowhere.
hostname node
echo 127.0.0.1 localhost node containers.example >etc/hosts
ip link set lo up
ip link add eth0 up type veth peer name eth1
ip link set eth1 up
ip address add 10.9.0.1/24 dev eth0
ip route add default dev eth0

touch etc/containers/nodocker
cat >etc/containers/containers.conf <<END
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
compose_warning_logs = false
[containers]
log_driver = "k8s-file"
default_ulimits = ["nofile=16384:16384", "nproc=4096:4096"]
END

pivot_root . old
hash -r
umount -l /old
mount --make-rshared /
echo up
exec catatonit cat
