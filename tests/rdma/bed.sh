#!/bin/bash
# Two virtual nodes with their own kernels, RDMA verbs (Soft-RoCE) and NFS, emulated by QEMU.
#
#   bed.sh DIR prepare                download Debian packages and unpack them into DIR
#   bed.sh DIR up FOLDER...           boot node1 and node2, with these folders mounted read-only
#   bed.sh DIR run SECONDS 'COMMAND'  run it with bash on node1, not as root; one at a time
#   bed.sh DIR down                   stop both nodes
#
# node1 serves its /export, which both nodes mount as /nfs4 (NFS 4.2) and /nfs3. /out is DIR/out
# of the host. The nodes cache the folders: reboot after editing a file. Their only link is to each
# other. The host needs Debian 12 on x86-64; nothing is installed on it.
# BED_MEGABYTES sets the memory of each node.
set -euo pipefail

PACKAGES=(qemu-system-x86 ibverbs-providers ibverbs-utils librdmacm1 iproute2 dropbear-bin
          nfs-kernel-server e2fsprogs)
EARLY_MODULES="virtio_pci 9pnet_virtio 9p overlay"
# With fixed addresses, QEMU can reuse the code that it has translated for another process.
FAST_KERNEL="mitigations=off norandmaps init_on_alloc=0"
LIFETIME=7200  # seconds after which forgotten nodes stop
GUEST=$(dirname "$(realpath "$0")")/guest

fail() { echo "bed.sh: $*" >&2; exit 2; }
unpacked() { LD_LIBRARY_PATH=$tree/usr/lib/x86_64-linux-gnu PATH=$tree/usr/bin:$tree/usr/sbin:$PATH:/usr/sbin "$@"; }
# QEMU removes the file while it exits, and a failed $(< FILE) would end this script.
pid_of() { cat "$dir/node$1.pid" 2> /dev/null || true; }
is_qemu() { [[ $1 ]] && grep -qsF "$dir/initrd" "/proc/$1/cmdline"; }
alive() { is_qemu "$(pid_of "$1")"; }

prepare() {
    local kernel missing deb top
    ((EUID)) || apt-get update -qq || true  # an outdated list names a kernel that is gone
    kernel=$(apt-cache depends linux-image-amd64 | awk '/Depends: linux-image/ {print $2}')
    [[ $kernel ]] || fail "no kernel package is known: run apt-get update"
    missing=$(apt-get install -s --no-install-recommends "${PACKAGES[@]}" | awk '/^Inst/ {print $2}')
    rm -rf "$tree"
    mkdir -p "$dir/debs" "$tree"/usr/{bin,sbin,lib}
    # shellcheck disable=SC2086
    (cd "$dir/debs" && apt-get download -qq "$kernel" busybox-static kmod libkmod2 netbase $missing)
    for top in bin sbin lib; do ln -s "usr/$top" "$tree/$top"; done
    for deb in "$dir"/debs/*.deb; do
        dpkg-deb --fsys-tarfile "$deb" | tar -x --keep-directory-symlink -C "$tree"
    done
    rm -r "$dir/debs"
    echo "${kernel#linux-image-}" > "$dir/release"
    for top in depmod modprobe; do ln -sf ../bin/kmod "$tree/usr/sbin/$top"; done
    unpacked depmod -b "$tree" "$(< "$dir/release")"
}

# The nodes' root file system: busybox, the modules that mount /usr, and a minimal /etc.
make_initrd() {
    local root=$dir/root top module
    rm -rf "$root"
    mkdir -p "$root"/{early,host,extra,usr,proc,sys,dev,run,tmp,root,nfs3,nfs4,out,export,tools} \
        "$root"/etc/{dropbear,libibverbs.d} "$root"/var/{tmp,lib/nfs/v4recovery}
    for top in bin sbin lib lib64; do ln -s "usr/$top" "$root/$top"; done
    ln -s ../run "$root/var/run"
    cp "$tree/usr/bin/busybox" "$root/early"
    # shellcheck disable=SC2086
    unpacked modprobe -d "$tree" -S "$(< "$dir/release")" --show-depends -a $EARLY_MODULES |
        awk '$1 == "insmod" && !seen[$2]++ {print $2}' | while read -r module; do
            cp "$module" "$root/early"
            basename "$module"
        done > "$root/early/order"
    printf '%s\n' "$@" > "$root/etc/shares"
    cp "$tree"/etc/{protocols,services,rpc} "$root/etc"
    for top in netconfig alternatives openmpi; do
        cp -a "$tree/etc/$top" "$root/etc" 2> /dev/null || cp -a "/etc/$top" "$root/etc" 2> /dev/null || true
    done
    echo "driver rxe" > "$root/etc/libibverbs.d/rxe.driver"
    printf '%s\n' root::0:0::/root:/bin/bash user::1000:1000::/tmp:/bin/bash \
        _rpc:x:100:1000::/run:/bin/false > "$root/etc/passwd"
    printf '%s\n' root:x:0: user:x:1000: > "$root/etc/group"
    echo /bin/bash > "$root/etc/shells"
    echo "hosts: files" > "$root/etc/nsswitch.conf"
    printf '%s\n' "127.0.0.1 localhost" "10.77.0.1 node1" "10.77.0.2 node2" > "$root/etc/hosts"
    echo "/export 10.77.0.0/24(rw,fsid=0,no_root_squash,no_subtree_check)" > "$root/etc/exports"
    echo "export PATH=/tools:/usr/bin:/usr/sbin OMP_NUM_THREADS=1 LANG=C.UTF-8" > "$root/etc/profile"
    # Without these UCX sends half of a long message by TCP, and Open MPI all of it.
    echo "export UCX_NET_DEVICES=rxe0:1 OMPI_MCA_pml=ucx OMPI_MCA_pml_ucx_tls=any" \
        "OMPI_MCA_pml_ucx_devices=any" >> "$root/etc/profile"
    cp "$GUEST/init" "$root"
    cp "$GUEST"/{boot,ssh} "$root/tools"
    chmod -R a+rX "$root"
    (cd "$root" && find . | "$tree/usr/bin/busybox" cpio -o -H newc -R 0:0 2> /dev/null) > "$dir/initrd"
}

up() {
    [[ -f $dir/release ]] || fail "run prepare first"
    if alive 1 || alive 2; then fail "the nodes are up already"; fi
    local folders=() common=() own folder node n=0 link=stream,id=link,addr.type=unix,addr.path=link
    local readonly=security_model=none,readonly=on,multidevs=remap
    for folder in "$@"; do
        folder=$(realpath -e "$folder")
        [[ $folder/ != /usr/* ]] || continue
        folders+=("$folder")
        common+=(-virtfs "local,path=$folder,mount_tag=share$((n++)),$readonly")
    done
    make_initrd "${folders[@]}"
    cd "$dir"  # the path of a socket must be short
    mkdir -p -m 777 out
    rm -f "$dir"/{control.in,control.out,disk,link,node1.log,node2.log}
    mkfifo "$dir"/control.{in,out}
    truncate -s 8G "$dir/disk"
    unpacked mkfs.ext4 -q "$dir/disk"
    common+=(-nodefaults -display none -no-reboot -accel tcg,tb-size=1024 -cpu Nehalem
             -L "$tree/usr/share/qemu" -L "$tree/usr/share/seabios"
             -m "${BED_MEGABYTES:-2048}" -smp 1 -device virtio-rng-pci
             -kernel "$tree/boot/vmlinuz-$(< "$dir/release")" -initrd "$dir/initrd"
             -virtfs "local,path=$dir/out,mount_tag=out,security_model=mapped-file"
             -virtfs "local,path=/usr,mount_tag=host,$readonly"
             -virtfs "local,path=$tree/usr,mount_tag=extra,$readonly")
    trap down EXIT
    for node in 1 2; do
        own=(-netdev "$link,server=off")
        ((node == 2)) || own=(-netdev "$link,server=on"
            -drive "file=$dir/disk,format=raw,if=virtio,cache=unsafe" -device virtio-serial-pci
            -chardev "pipe,id=control,path=$dir/control" -device virtserialport,chardev=control)
        QEMU_MODULE_DIR=$tree/usr/lib/x86_64-linux-gnu/qemu unpacked setsid -f \
            timeout $LIFETIME qemu-system-x86_64 "${common[@]}" "${own[@]}" \
            -device "virtio-net-pci,netdev=link,mac=52:54:00:00:00:0$node,romfile=,speed=10000,duplex=full" \
            -append "console=ttyS0 loglevel=7 panic=-1 no_timer_check $FAST_KERNEL node=$node" \
            -serial "file:$dir/node$node.log" -pidfile "$dir/node$node.pid" \
            < /dev/null > "$dir/qemu$node.log" 2>&1
        until [[ -S link ]] && alive $node; do  # node1 must listen before node2 connects
            ((SECONDS < 120)) || fail "QEMU did not start: $(cat qemu$node.log)"
            sleep 0.1
        done
    done
    for node in 1 2; do
        until grep -qs "bed: ready" "$dir/node$node.log"; do
            alive 1 && alive 2 && ((SECONDS < 400)) || fail "the nodes did not boot: $(tail ./*.log)"
            sleep 1
        done
    done
    trap - EXIT
    echo "node1 and node2 are up after $SECONDS s"
}

run() {
    local line seconds=$1
    alive 1 || fail "the nodes are not up"
    exec 4> "$dir/lock" && flock 4
    echo "$$ $seconds $(base64 -w0 <<< "$2")" > "$dir/control.in"
    while IFS= read -r -t $((seconds + 60)) line; do
        if [[ $line =~ ^(.*)"bed: $$ exit "([0-9]+)$ ]]; then  # not that of an interrupted run
            printf %s "${BASH_REMATCH[1]}"
            return "${BASH_REMATCH[2]}"
        fi
        printf '%s\n' "$line"
    done < "$dir/control.out"
    fail "node1 does not answer: see $dir/node1.log"
}

down() {
    local pid
    for pid in $(pid_of 2) $(pid_of 1); do
        if is_qemu "$pid"; then kill "$pid"; fi
        while is_qemu "$pid"; do sleep 0.2; done
    done
}

[[ ${2:-} =~ ^(prepare|up|run|down)$ ]] || fail "usage: DIR prepare | up FOLDER... | run SECONDS COMMAND | down"
mkdir -p "$1"
dir=$(realpath "$1")
tree=$dir/tree
"${@:2}"
