#!/usr/bin/env bash
# Check the installation without PyTorch on an emulated Raspberry Pi 4 and 5: `make test-arm`.
#
#     tests/machines/arm.sh BIN [--help]
#
# BIN is the bin folder of an environment with ".[test]". arm.py has the check and its options. This script needs
# Debian 12 or later on x86, and micromamba. It unpacks QEMU, Python for arm64 and the wheels for aarch64 into the user's cache.
set -euo pipefail
bin=$(cd "$1" && pwd)
shift
top=$(cd "$(dirname "$0")/../.." && pwd)
version=$(cat "$top/.python-version")
root=${XDG_CACHE_HOME:-$HOME/.cache}/ptq4vm-arm-$version
requirements=$top/ptq4vm/matting/requirements.txt

# unpack SUITE ARCHITECTURE FOLDER PACKAGES...: Debian's packages, without installing them.
unpack() (
  local state=$root/apt/$1
  mkdir -p "$state/lists/partial"
  cd "$state"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian $1 main" > sources.list
  local apt=(apt-get -qq -o Dir::Etc::SourceList="$state/sources.list" -o Dir::Etc::SourceParts=- -o Dir::Cache="$state"
    -o Dir::State::Lists="$state/lists" -o Dir::State::Status=/dev/null -o APT::Architecture="$2" -o APT::Architectures="$2")
  "${apt[@]}" update
  "${apt[@]}" download "${@:4}"
  for package in *.deb; do dpkg --extract "$package" "$3"; done
)

# pip runs on x86, where it is many times as fast, but would read the requirements' markers for x86 too.
install_wheels() {
  sed 's/; platform_machine in .*//' "$requirements" > "$root/requirements.txt"
  "$bin/python" -m pip install --quiet --target "$root/packages" --only-binary :all: --python-version "$version" \
    --no-warn-conflicts --platform=manylinux{2014,_2_27,_2_28,_2_31,_2_34,_2_35}_aarch64 \
    --requirement "$root/requirements.txt" ai-edge-litert
}

if ! cmp --silent "$requirements" "$root/installed"; then
  command -v micromamba > /dev/null || { echo "Install micromamba: it fetches Python for Arm from conda-forge."; exit 1; }
  rm -rf "$root"
  # In Debian 12's QEMU 7, the import of ONNX Runtime crashes. Debian 13's is linked statically.
  unpack trixie amd64 "$root/qemu" qemu-user
  unpack bookworm arm64 "$root/system" libc6 libgcc-s1 libstdc++6 libgomp1 libatomic1 zlib1g
  micromamba create --quiet --yes --platform linux-aarch64 --prefix "$root/python" \
    --override-channels --channel conda-forge "python=$version"
  install_wheels
  cp "$requirements" "$root/installed"
fi
ulimit -c 0
exec "$bin/python" -u "$top/tests/machines/arm.py" "$root" "$@"
