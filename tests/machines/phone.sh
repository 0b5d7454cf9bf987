#!/usr/bin/env bash
# Check .tflite files on LiteRT's GPU with software Vulkan, and compile them for Qualcomm's NPU: `make test-phone`.
#
#     tests/machines/phone.sh BIN [--help]
#
# BIN is the bin folder of an environment with ".[test]". phone.py has the check and its options. This script needs
# Linux on x86, and micromamba. It installs Mesa and Qualcomm's compiler into the user's cache.
# Run it on an idle machine: on a busy one, the software GPU misses LiteRT's deadline.
set -euo pipefail
bin=$(cd "$1" && pwd)
shift
root=${XDG_CACHE_HOME:-$HOME/.cache}/ptq4vm-phone

if [ ! -e "$root/installed" ]; then
  command -v micromamba > /dev/null || { echo "Expected micromamba, to install Mesa: see https://mamba.readthedocs.io"; exit 1; }
  rm -rf "$root"
  # LiteRT's GPU doesn't run on Debian 12's Mesa 22.
  micromamba create --quiet --yes --prefix "$root/mesa" --override-channels --channel conda-forge \
    "mesa-lavapipe>=26" libvulkan-loader
  # onnxruntime-qnn has Qualcomm's compiler. The plugins of later versions of LiteRT need a library that it lacks.
  "$bin/python" -m pip install --quiet --no-deps --target "$root/npu" ai-edge-litert==2.2.0 onnxruntime-qnn==2.7.0
  touch "$root/installed"
fi
exec "$bin/python" -u "$(dirname "$0")/phone.py" "$root" "$@"
