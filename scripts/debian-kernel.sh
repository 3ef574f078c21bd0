#!/usr/bin/env bash
# Installs qemu, and unpacks the kernel of a Debian release (bookworm, trixie) in .tools/kernel-RELEASE, with an
# initramfs that runs the kernel parameter `run` on the files of this machine. Needs root on Debian for x86-64.
set -euo pipefail
release=$1
target=$(cd "$(dirname "$0")/.." && pwd)/.tools/kernel-$release
[ -e "$target/initramfs" ] && exit 0

packages=(qemu-system-x86 busybox-static cpio kmod xz-utils debian-archive-keyring)
if ! dpkg -s "${packages[@]}" >/dev/null 2>&1; then
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends "${packages[@]}"
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p lists/partial empty root/modules "$target"
# shellcheck disable=SC2016  # a placeholder of apt
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | sed -n 1p)
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $release main" >sources.list
apt=(-o "Dir::Etc::SourceList=$work/sources.list" -o "Dir::Etc::SourceParts=$work/empty" -o "Dir::Cache=$work"
    -o "Dir::State::Lists=$work/lists" -o APT::Sandbox::User=root)
apt-get "${apt[@]}" update -qq
package=$(apt-cache "${apt[@]}" depends linux-image-amd64 | awk '/Depends: linux-image/ {print $2}')
apt-get "${apt[@]}" download -qq "$package"
dpkg -x ./*.deb kernel
[ -d kernel/lib ] || ln -s usr/lib kernel/lib
version=${package#linux-image-}
depmod -b kernel "$version"
modprobe -d kernel -S "$version" -a --show-depends virtio_pci 9pnet_virtio 9p overlay |
    awk '$1 == "insmod" && !seen[$2]++ {print $2}' | while read -r module; do
    name=$(basename "$module" .xz)
    xz -dcf "$module" >"root/modules/$name"
    echo "$name" >>root/modules/order
done

cp /bin/busybox root/
cat >root/init <<'END'
#!/busybox sh
/busybox mkdir -p /bin /host /changes /new
/busybox --install -s /bin
for module in $(cat /modules/order); do insmod "/modules/$module"; done
mount -t 9p -o trans=virtio,ro,cache=loose,msize=512000 host /host
mount -t tmpfs -o mode=0755 tmpfs /changes
mkdir /changes/files /changes/work
mount -t overlay -o lowerdir=/host,upperdir=/changes/files,workdir=/changes/work overlay /new
mount -t proc proc /new/proc
mount -t sysfs sysfs /new/sys
mount -t devtmpfs devtmpfs /new/dev
mkdir /new/dev/shm
mount -t tmpfs tmpfs /new/dev/shm
ln -s /proc/self/fd /new/dev/fd
ln -s fd/0 /new/dev/stdin
ln -s fd/1 /new/dev/stdout
ln -s fd/2 /new/dev/stderr
ip link set lo up
# not chroot, in which there are no user namespaces
exec switch_root /new /bin/sh "$run"
END
chmod +x root/init
cp "kernel/boot/vmlinuz-$version" "$target/vmlinuz"
(cd root && find . | cpio --quiet -o -H newc) >initramfs
mv initramfs "$target/"
