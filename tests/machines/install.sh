#!/usr/bin/env bash
# Install the last commit as users do, and run the README's fits and `quantize`, shortened: `make test-install`.
#
#     tests/machines/install.sh PYTHON
#
# The first round installs a wheel. The second installs from a git URL, with pre-releases of the main dependencies.
set -euo pipefail
top=$(cd "$(dirname "$0")/../.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
"${1:?Name a Python, such as python3.14.}" -m venv "$work/venv"
cd "$work"
unset PYTHONPATH PYTHONDONTWRITEBYTECODE
export PATH=$work/venv/bin:$PATH
main=(torch torchvision lightning jsonargparse torchmetrics wandb kornia numpy onnx openvino)

run_jobs() (
  mkdir "$1" && cd "$1"
  pip freeze | grep -iE "^($(IFS="|"; echo "${main[*]}"))=="
  data=(--data.num_sequences 2 --data.height 64 --data.width 96 --data.eval_clips 1 --data.eval_frames 2 --data.cache_dir cache)
  for fit in biq_w8a8 biq_w4a4 qdrop_w4a4 gac_ofa_w4a4; do
    lightning fit --config "fit/$fit.yaml" --config logger/wandb.yaml "${data[@]}" --data.steps_per_epoch 4
  done
  ptq4vm quantize --recipe quick --data builtin "${data[@]}"
  echo "Passed: $1"
)

git clone --quiet "$top" clone
pip wheel --quiet --no-deps ./clone
pip install --quiet --no-compile ptq4vm-*.whl
run_jobs wheel

pip uninstall --quiet --yes ptq4vm
pip install --quiet --no-compile --pre --upgrade "git+file://$top" "${main[@]}"
run_jobs pre-releases
