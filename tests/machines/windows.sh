#!/usr/bin/env bash
# Check ptq4vm in Windows Python under Wine, through ptq4vm.exe and lightning.exe.
#
#   tests/machines/windows.sh .venv/bin                                 # make test-windows
#   tests/machines/windows.sh .venv/bin 'python -m pytest tests/unit'   # any line for cmd
#
# The first argument is the bin folder of a Linux environment with ptq4vm. The script needs x86-64
# Linux and micromamba. Wine's prefix, 3 GB, stays in the user's cache. Each run copies the current
# code into it.
set -euo pipefail

bin=$(realpath "${1:?Name the bin folder of a Linux environment with ptq4vm, such as .venv/bin.}")
repository=$(realpath "$(dirname "$0")/../..")
cache=$("$bin/python" -c 'from ptq4vm.utils.files import cache_folder; print(cache_folder())')
version=$(cat "$repository/.python-version")
home=$cache/wine-$version
drive=$home/prefix/drive_c
clone=$drive/ptq4vm

export WINEPREFIX=$home/prefix WINEARCH=win64 WINEDEBUG=-all LC_ALL=C.UTF-8
# No dialogs for Mono and Gecko, no menu entries, and Microsoft's C runtime instead of Wine's.
runtime=ucrtbase,vcruntime140,vcruntime140_1,msvcp140,msvcp140_1,msvcp140_2,msvcp140_atomic_wait
export WINEDLLOVERRIDES="mscoree=;mshtml=;winemenubuilder.exe=;$runtime,concrt140,vcomp140=n,b"
# Linux stops a process that uses AMX without asking for it, and Wine doesn't ask.
export ONEDNN_MAX_CPU_ISA=AVX512_CORE_VNNI

windows() {
  # Wine 8 lacks a NUMA call of PyTorch's OpenMP, and can't start Python with a file as its output.
  env -u PYTHONPATH -u PYTHONUTF8 -u PYTHONIOENCODING -u PYTHONDONTWRITEBYTECODE -u XDG_CACHE_HOME \
    -u SSL_CERT_FILE -u PIP_FIND_LINKS KMP_AFFINITY=disabled PTQ4VM_CACHE='C:\cache' \
    wine "$@" </dev/null 2>&1 | cat
}

# Run a line in cmd, in the activated environment. A variable keeps its quotes and its letters.
cmd() {
  echo "> $1"
  printf '%s\r\n' '@echo off' 'call C:\ptq4vm\.venv\Scripts\activate.bat' '%LINE%' \
    >"$drive/line.bat"
  LINE=$1 windows cmd /c 'C:\line.bat'
}

install_wine() {
  command -v wine >/dev/null && command -v x86_64-w64-mingw32-ld >/dev/null && return
  local install=(apt-get install -y --no-install-recommends wine wine64 binutils-mingw-w64-x86-64)
  if [ "$(id -u)" != 0 ]; then
    echo "Wine or MinGW's linker is missing. On Debian, run: sudo ${install[*]}" >&2
    exit 2
  fi
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive "${install[@]}" -qq
}

install_python() {
  [ -e "$home/installed" ] && return
  if ! command -v micromamba >/dev/null; then
    echo "micromamba is missing. Install it: it fetches Python for Windows from conda-forge." >&2
    exit 2
  fi
  rm -rf "$home"
  mkdir -p "$home"
  windows wineboot --init
  windows winecfg -v win10

  # Wine 8 lacks bcryptprimitives.dll, which pydantic needs. This one forwards its only function.
  printf 'LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n' \
    >"$home/prng.def"
  x86_64-w64-mingw32-as /dev/null -o "$home/empty.o"
  x86_64-w64-mingw32-ld --shared -e 0 -o "$drive/windows/system32/bcryptprimitives.dll" \
    "$home/empty.o" "$home/prng.def"

  MAMBA_ROOT_PREFIX=$home/mamba micromamba create --yes --quiet --platform win-64 \
    --prefix "$drive/Python" --override-channels --channel conda-forge "python=$version"
  rm -rf "$home/mamba" "$drive/Python/lib"  # Linux's layout, which collides with Lib
  # Wine 8 lacks what CopyFile2 and WMI need. Without them, shutil and platform take other ways.
  echo 'import sys, _winapi; del _winapi.CopyFile2; sys.modules["_wmi"] = None' \
    >"$drive/Python/Lib/sitecustomize.py"
  windows 'C:\Python\python.exe' -m venv 'C:\ptq4vm\.venv'
  "$bin/python" -m pip install --quiet --target "$home/tools" uv
  touch "$home/installed"
}

install_ptq4vm() {
  find "$clone" -mindepth 1 -maxdepth 1 ! -name .venv -exec rm -rf {} +
  git -C "$repository" ls-files -z --cached --others --exclude-standard |
    tar -C "$repository" --null --files-from - --ignore-failed-read -c | tar -C "$clone" -x
  cd "$clone"
  "$bin/python" - >"$home/requirements.txt" <<'END'
from configparser import ConfigParser
setup = ConfigParser()
setup.read("setup.cfg")
print(setup["options"]["install_requires"], setup["options.extras_require"]["test"], sep="\n")
END
  # uv unpacks Windows's wheels in seconds; pip under Wine takes minutes.
  "$home/tools/bin/uv" pip install --quiet --no-cache --python "$bin/python" \
    --python-platform windows --python-version "$version" --only-binary :all: \
    --target .venv/Lib/site-packages --requirements "$home/requirements.txt" 'setuptools>=84.2.1'
  # pip writes the launchers, as it does for users.
  cmd 'pip install --quiet --no-index --no-build-isolation -e .[test]'
  "$bin/ptq4vm" weights rvm_mobilenetv3 >/dev/null
  rm -rf "$drive/cache"
  mkdir "$drive/cache"
  cp -r "$cache/weights" "$drive/cache"
}

install_wine
install_python
install_ptq4vm
if [ $# -gt 1 ]; then
  cmd "$2"
  exit
fi

# Names with a space and letters outside the code page have to survive each step.
mkdir "my clips"
"$bin/python" - <<'END'
from skimage import data
from ptq4vm.video import open_writer
for name, top in (("a", 0), ("视频", 8)):
    with open_writer(f"my clips/{name}.mp4", (128, 192)) as video:
        for left in range(0, 48, 4):
            video.write(data.astronaut()[top : top + 256 : 2, left : left + 384 : 2])
END

short='--data.seq_length 2 --data.eval_clips 1 --data.eval_frames 2'
small="$short --data.num_sequences 2 --data.height 64 --data.width 96"
# With fewer and smaller frames, the exported model fails its comparison with PyTorch.
enough="$short --data.num_sequences 4 --data.height 128 --data.width 192"
quantize='ptq4vm quantize rvm_mobilenetv3 --data "my clips" --recipe quick --data.steps_per_epoch 1'

cmd "$quantize $enough --output \"runs\\one process\" --trainer.devices 1" | tee quantize.txt
grep -q 'as fast as float' quantize.txt
cmd "$(sed -n 's/^next  *//p' quantize.txt | tr -d '\r')"  # as a user pastes it
test -s alpha.mp4

cmd 'ptq4vm matte "my clips\*.mp4" --model "runs\one process" --alpha windows\'
"$bin/python" -m ptq4vm matte "my clips" --model "runs/one process" --alpha linux/
"$bin/python" - <<'END'
import numpy as np
from ptq4vm.video import open_frames
for name in ("a.mp4", "视频.mp4"):
    linux = np.array(list(open_frames(f"linux/{name}")), int)
    windows = np.array(list(open_frames(f"windows/{name}")), int)
    difference = np.abs(linux - windows).mean()
    print(f"{name}: alpha differs from Linux's by {difference:.3f} of 255")
    assert linux.shape == windows.shape == (12, 128, 192, 3)
    assert 25 < windows.mean() < 230, "the matte shows no person"
    assert difference < 0.5
END

cmd "$quantize $small --output runs\\two --trainer.devices 2 --export false"
test -s runs/two/w8a8/quantized.safetensors

cmd "lightning fit --config lightning_configs\\fit\\biq_w4a8.yaml $small --data.steps_per_epoch 1"
test -n "$(find runs/biq_w4a8 -name quantized.safetensors)"
echo "The checks on Windows passed."
