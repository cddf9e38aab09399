#!/bin/sh
# prepare.sh FOLDER: makes there, of Debian's packages, what tests/tests/boot.rs needs.
#
#   run       runs QEMU, its tools or those of libnbd: FOLDER/run qemu-img --version
#   disk.raw  a disk that boots: a boot loader and Linux on its first partition, busybox on the second
#
# The packages are unpacked and not installed: QEMU and its driver for HTTP must be of one version, and a machine may have
# tools of another one, which are to stay. Needs root, for apt.
set -eu
mkdir -p "$1"
folder=$(realpath "$1")
cmp -s "$0" "$folder/prepared-by" && exit
cp "$0" "$folder/preparing"
cd "$folder"
rm -rf packages unpacked system
mkdir -p packages/partial unpacked system/bin system/dev system/sbin

apt-get -qq update
qemu=$(apt-cache policy qemu-system-x86 | sed -n 's/ *Candidate: //p')
# It has ext4 and NVMe built in, and so needs no initial RAM disk.
linux=$(apt-cache depends linux-image-cloud-amd64 | sed -n 's/ *Depends: //p')
apt-get -qq -y install --download-only --reinstall --allow-downgrades --no-install-recommends \
    -o Dir::Cache::archives="$folder/packages" -o APT::Sandbox::User=root -o Debug::NoLocking=1 \
    qemu-system-x86 qemu-system-common qemu-system-data seabios "qemu-utils=$qemu" qemu-block-extra \
    libnbd-bin nbdkit syslinux syslinux-common mtools dosfstools fdisk e2fsprogs
(cd packages && apt-get -qq -o APT::Sandbox::User=root download "$linux" busybox-static)
for package in packages/*.deb; do
    case $package in
    # The rest of it is modules.
    */linux-image-*) dpkg-deb --fsys-tarfile "$package" | tar -x -C unpacked "./boot/vmlinuz-${linux#linux-image-}" ;;
    *) dpkg-deb -x "$package" unpacked ;;
    esac
done

cat >run <<'END'
#!/bin/sh
at=$(dirname "$0")/unpacked
export PATH="$at/usr/bin:$at/usr/sbin:$at/bin:$at/sbin:$PATH"
export LD_LIBRARY_PATH="$at/usr/lib/x86_64-linux-gnu:$at/lib/x86_64-linux-gnu"
exec "$@"
END
chmod +x run
run=$folder/run

# What it says on its console can only be said by who has read the disk.
cp "$(find unpacked -name busybox -type f -path '*bin/*')" system/bin/
head -c 3000000 /dev/urandom >system/payload
md5sum <system/payload >payload.md5
cat >system/sbin/init <<'END'
#!/bin/busybox sh
echo "booted, and read $(/bin/busybox md5sum </payload)"
/bin/busybox reboot -f
END
chmod +x system/sbin/init
# One read at a time: with several, the HTTP driver of QEMU 7.2 loses answers of any server and hangs.
cat >syslinux.cfg <<'END'
DEFAULT linux
LABEL linux
LINUX linux
APPEND root=/dev/nvme0n1p2 ro rootwait nvme.io_queue_depth=2 console=ttyS0 quiet panic=-1 no_timer_check nokaslr mitigations=off cryptomgr.notests
END

rm -f disk.raw first.raw
truncate -s 128M disk.raw
printf '1M,31M,e,*\n32M,,83\n' | "$run" sfdisk -q disk.raw
dd if=unpacked/usr/lib/syslinux/mbr/mbr.bin of=disk.raw conv=notrunc status=none
"$run" mkfs.fat -C -F 16 -h 2048 first.raw $((31 * 1024)) >/dev/null
"$run" syslinux --install first.raw
"$run" mcopy -i first.raw unpacked/boot/vmlinuz-* ::linux
"$run" mcopy -i first.raw syslinux.cfg ::
dd if=first.raw of=disk.raw bs=1M seek=1 conv=notrunc,sparse status=none
"$run" mkfs.ext4 -q -F -O ^has_journal -E offset=$((32 << 20)),nodiscard -d system disk.raw 64M
# No boot reads all of a disk.
head -c 8M /dev/urandom | dd of=disk.raw bs=1M seek=112 conv=notrunc iflag=fullblock status=none

rm -r packages system first.raw syslinux.cfg
mv preparing prepared-by
