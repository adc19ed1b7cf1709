#!/usr/bin/env bash
# Installs a Python of another platform with its emulator, and this checkout with the extra `test`.
#
#     install.sh windows|arm DIRECTORY
#
# Afterwards, DIRECTORY/python starts that interpreter. A second run only updates the packages.
# It needs Debian 12 on x86-64, micromamba, uv in UV or in the PATH, and root for missing Debian packages.
set -euo pipefail
platform=$1
home=$(realpath --canonicalize-missing "$2")
cd "$(dirname "$0")/../.."
version=$(cat .python-version)

debian_packages() {
    dpkg --status "$@" >/dev/null 2>&1 && return
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends "$@" >/dev/null
}

interpreter() {
    [ -d "$home/base" ] ||
        micromamba create --quiet --yes --prefix "$home/base" --platform "$1" --channel conda-forge python=$version
}

# Arguments: the platform, the folder, and further options of uv. pip would evaluate markers such as
# `sys_platform` for this machine instead.
python_packages() {
    rm -rf "$home/wheel"
    "${UV:-uv}" build --quiet --system-certs --wheel --out-dir "$home/wheel"
    wheel=$(echo "$home"/wheel/*.whl)
    "${UV:-uv}" pip install --quiet --system-certs --python-version $version --python-platform "$1" --target "$2" \
        --only-binary :all: --constraint constraints.txt --reinstall-package kvorum "${wheel}[test]" "${@:3}"
}

# Writes the standard input to an executable shell script.
script() {
    { echo '#!/bin/bash' && cat; } >"$home/$1"
    chmod +x "$home/$1"
}

windows() {
    debian_packages wine wine64 binutils-mingw-w64-x86-64
    interpreter win-64
    # RocksDB can hang with the C++ library of Wine, so `msvcp140=n` selects that of Microsoft.
    # A heap at a random address sometimes covers a page that Wine needs, and the process fails to start.
    script wine <<END
export WINEPREFIX='$home/prefix' WINEDEBUG=-all WINEPATH='Z:$home/venv/Scripts;Z:$home/base/Library/bin'
export WINEDLLOVERRIDES='msvcp140=n;mscoree,mshtml,winedbg.exe=' LC_ALL=C.UTF-8
exec setarch --addr-no-randomize /usr/lib/wine/wine64 "\$@"
END
    # Under Wine 8, Python does not start if one of its standard streams is a file.
    script python <<END
set -o pipefail
: | '$home/wine' '$home/venv/Scripts/python.exe' "\$@" 2>&1 | cat
END
    if [ ! -d "$home/venv" ]; then
        rm -f "$home/base/DLLs/_wmi.pyd"  # It is optional, and crashes Wine 8.
        # Extensions in Rust import ProcessPrng. Wine 8 has the same function under an older name.
        printf '%s\n' 'LIBRARY bcryptprimitives' EXPORTS ProcessPrng=advapi32.SystemFunction036 >"$home/prng.def"
        x86_64-w64-mingw32-as -o "$home/prng.o" /dev/null
        x86_64-w64-mingw32-ld --shared --entry 0 -o "$home/base/bcryptprimitives.dll" "$home"/prng.{o,def}
        # Wine 8 also lacks CopyFile2, without which `shutil` copies files by itself.
        echo 'import _winapi; del _winapi.CopyFile2' >"$home/base/Lib/sitecustomize.py"
        "$home/wine" winecfg -v win10 </dev/null >/dev/null 2>&1
        # Users have a virtual environment, whose python.exe starts the interpreter as a child.
        : | "$home/wine" "$home/base/python.exe" -m venv --without-pip "Z:$home/venv" 2>&1 | cat
    fi
    python_packages x86_64-pc-windows-msvc "$home/venv/Lib/site-packages" pip
    # This creates kvorum.exe.
    "$home/python" -m pip install --quiet --no-index --no-deps --no-compile --force-reinstall "Z:$wheel"
}

arm() {
    debian_packages qemu-user libc6-arm64-cross libstdc++6-arm64-cross
    CONDA_OVERRIDE_GLIBC=2.36 interpreter linux-aarch64
    python_packages aarch64-manylinux_2_36 "$home/base/lib/python$version/site-packages"
    # `-0` makes this script `sys.executable`, so that child processes are emulated too.
    script base/bin/emulated <<END
exec qemu-aarch64 -cpu neoverse-n1 -L /usr/aarch64-linux-gnu -0 '$home/base/bin/emulated' '$home/base/bin/python$version' "\$@"
END
    ln --symbolic --force base/bin/emulated "$home/python"
}

mkdir --parents "$home"
case $platform in
windows | arm) "$platform" ;;
*) echo "usage: $0 windows|arm DIRECTORY" >&2 && exit 2 ;;
esac
"$home/python" -c 'import platform, kvorum, rocksdict; print("installed for", platform.platform(), platform.machine())'
