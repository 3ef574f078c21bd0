#!/usr/bin/env bash
# Adds a Python from conda-forge to the files of an image, for the stand-ins of python:VERSION-slim.
#   conda-python.sh VERSION ARCH ROOT
# It gets a directory of its own, so that Debian's programs do not load conda's libraries.
set -euo pipefail
version=$1 arch=$2 root=$3
prefix=/usr/local/python
declare -A platforms=([amd64]=linux-64 [arm64]=linux-aarch64)

if ! command -v micromamba >/dev/null; then
    echo "Python $version comes from conda-forge: install micromamba" >&2
    exit 1
fi
umask 022
install_python() { # ARCH DIRECTORY OPTION...
    # Two runs of micromamba that unpack the same package into its cache get in each other's way.
    flock "$(command -v micromamba)" \
        micromamba create --quiet --yes --override-channels --channel conda-forge --always-copy --no-pyc \
        --platform "${platforms[$1]}" --prefix "$2" "${@:3}" "python=$version" pip
}
install_python "$arch" "$root$prefix" --relocate-prefix $prefix
rm -rf "${root:?}$prefix"/{include,man,share/doc,share/man}

mkdir -p "$root/usr/local/bin"
for name in python python3 "python$version"; do
    ln -s "$prefix/bin/python$version" "$root/usr/local/bin/$name"
done

# Without bytecode, each start of Python takes seconds when it is emulated. Bytecode is the same on all architectures.
compiler=$(mktemp -d)
trap 'rm -rf "$compiler"' EXIT
install_python "$(dpkg --print-architecture)" "$compiler/python"
"$compiler/python/bin/python" -m compileall -q -x /site-packages/ -s "$root" -p / "$root$prefix/lib/python$version"
