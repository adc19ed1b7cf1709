#!/bin/bash
# An isolated machine for a kubelet. It has its own network, mount, PID, IPC, UTS and cgroup
# namespaces, and no link to the outside.
#
#     machine.sh check                    fails with the reason if this computer cannot run it
#     machine.sh run DIRECTORY            prints "ready", and runs until its standard input ends
#     machine.sh enter DIRECTORY COMMAND...
#
# The standard input also ends if the caller is killed. The kernel then ends all processes of the
# machine and removes its mounts and its network. This script removes its cgroups.
set -euo pipefail
controllers=(cpu cpuacct cpuset memory devices freezer blkio pids)
namespaces=(--net --mount --pid --ipc --uts --cgroup)

refuse() {
    echo "The kubelet of the tests cannot run here: it needs $*." >&2
    exit 1
}

own_cgroup() {
    echo "/sys/fs/cgroup/$1$(sed -n "s/^[0-9]*:$1://p" /proc/self/cgroup)"
}

check() {
    unshare "${namespaces[@]}" --fork --mount-proc true || refuse "root on Linux, to create namespaces"
    for controller in "${controllers[@]}"; do
        grep -q ":$controller:" /proc/self/cgroup || refuse "cgroup v1 with a separate hierarchy for $controller"
        [ -w "$(own_cgroup "$controller")" ] || refuse "write access to $(own_cgroup "$controller")"
    done
}

# The new cgroups are below those of the caller, whose limits still apply.
create_cgroups() {
    for controller in "${controllers[@]}"; do
        group=$(mktemp --directory "$(own_cgroup "$controller")/kvorum-XXXXXX")
        echo "$group" >>"$directory/cgroups"
        case $controller in
        # By default, the whole machine would get only as much time as one process beside it.
        cpu) echo 4096 >"$group/cpu.shares" ;;
        cpuset) for file in cpuset.cpus cpuset.mems; do cat "$group/../$file" >"$group/$file"; done ;;
        esac
    done
}

join_cgroups() {
    while read -r group; do echo $BASHPID >"$group/cgroup.procs"; done <"$directory/cgroups"
}

# A cgroup is busy until its last process has ended.
remove_cgroups() {
    SECONDS=0
    while read -r group; do
        until find "$group" -depth -type d -delete 2>/dev/null; do
            [ $SECONDS -lt 120 ] || { echo "$group could not be removed" >&2 && exit 1; }
            sleep 0.2
        done
    done <"$directory/cgroups"
}

isolate() {
    hostname machine
    mkdir lib log
    mount --bind lib /var/lib
    mount --bind log /var/log
    mount --bind /dev/null /dev/kmsg
    mount --bind /dev/null /etc/resolv.conf
    mount -t tmpfs none /run
    umount --lazy /sys
    mount -t sysfs -o ro none /sys
    mount -t tmpfs none /sys/fs/cgroup
    for controller in "${controllers[@]}"; do
        mount --mkdir -t cgroup -o "$controller" none "/sys/fs/cgroup/$controller"
    done
    # Of the kernel's settings, only those of the machine's own network can be written.
    mount --bind /proc/sys /proc/sys
    mount --bind /proc/sys/net /proc/sys/net
    mount -o remount,bind,ro /proc/sys
    # The kubelet insists on six global settings, so it gets plain files with these values.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp -p /run)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    mount --make-rshared / # unshare has made all mounts private, so they propagate only to pods
}

directory=${2:-}
case $1 in
check) check ;;
run)
    trap remove_cgroups EXIT
    create_cgroups
    (join_cgroups && exec unshare "${namespaces[@]}" --kill-child "$0" init "$directory")
    ;;
init)
    [ $$ = 1 ]
    cd "$directory"
    read -r pid _ </proc/self/stat # /proc still shows the IDs that processes have outside
    echo "$pid" >pid
    mount -t proc none /proc
    isolate
    echo ready
    exec catatonit -- cat
    ;;
enter)
    join_cgroups
    exec nsenter --target "$(cat "$directory/pid")" "${namespaces[@]}" env --chdir "$directory" "${@:3}"
    ;;
*) exit 2 ;;
esac
