#!/usr/bin/env bash
# Boots systemd as the first process of a machine that sees the files of this machine, but cannot change them.
#   unshare --mount --pid ... systemd-machine.sh DIR CGROUP SHARED
# DIR/layers keeps the machine's changes from one boot to the next. DIR/marks becomes /marks, and SHARED becomes
# /shared, which is read-only. CGROUP is an empty cgroup (version 2).
set -euo pipefail
dir=$1 cgroup=$2 shared=$3
echo 0 >"$cgroup/cgroup.procs"

mkdir -p "$dir"/layers/{upper,work,root}
# Without xino, the inode number of a directory can change at any time, and then tar fails.
mount -t overlay -o "xino=on,lowerdir=/,upperdir=$dir/layers/upper,workdir=$dir/layers/work" overlay "$dir/layers/root"
cd "$dir/layers/root"
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
for path in dev run tmp; do mount -t tmpfs tmpfs $path; done
chmod 755 dev run
# tiflow tells machines apart by this id, so that it can keep the copies of data on different machines
cat /proc/sys/kernel/random/uuid >run/boot-id
mount --bind -o ro run/boot-id proc/sys/kernel/random/boot_id
# Its services get a new /proc, in which all machines would have the same id again. The setting is not in /etc,
# because the tests look there for files that the installer has left behind.
mkdir -p run/units/tiflow-.service.d
printf '[Service]\nBindReadOnlyPaths=/run/boot-id:/proc/sys/kernel/random/boot_id\n' \
    >run/units/tiflow-.service.d/boot-id.conf
cp -a /dev/{null,zero,full,random,urandom,tty,ptmx} dev
mkdir -p dev/pts dev/shm marks shared
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
mount -t tmpfs tmpfs dev/shm
mount --bind "$dir/marks" marks
mount --bind -o ro "$shared" shared

# Only the journal runs at first. The units of a real boot would change the settings of the kernel.
if [ ! -e etc/has-booted ]; then
    rm -rf etc/systemd/system {etc,opt,var/lib,var/backups,usr/local/bin,root/.config}/tiflow
    mkdir etc/systemd/system
    cp lib/systemd/system/systemd-journald.{service,socket} etc/systemd/system
    printf '[Unit]\nWants=systemd-journald.service\n' | tee etc/systemd/system/{sysinit,basic}.target >/dev/null
    printf '[Unit]\nRequires=basic.target\n' >etc/systemd/system/multi-user.target
    printf '[Unit]\nDefaultDependencies=no\n' >etc/systemd/system/shutdown.target
    printf '[Journal]\nReadKMsg=no\nAudit=\n' >etc/systemd/journald.conf
    touch etc/has-booted
fi

pivot_root . mnt # after chroot, no process could create a user namespace
umount --lazy /mnt
mount --make-rshared / # as after a real boot; otherwise services cannot see their credentials
exec unshare --cgroup sh -ec 'mount -t cgroup2 cgroup2 /sys/fs/cgroup
    exec env -i container=test SYSTEMD_UNIT_PATH=/etc/systemd/system:/usr/local/lib/systemd/system:/run/units \
        /lib/systemd/systemd --unit=multi-user.target'
