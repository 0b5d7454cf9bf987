# `make demo` runs the main job on built-in data; `make test` runs the fast tests. Both make .venv first.
# `make test-all` runs those, and then the slow ones.
# `make stress` runs the long, random and exhaustive tests, before a release.
# `make test-windows` and `make test-arm` run a short check under Wine and QEMU, before a release.
# `make test-phone` runs .tflite files on a software GPU and compiles them for an NPU, before a release.
# `make test-install` runs short fits from a wheel, and from git with pre-releases of dependencies, before a release.
# `make bench MODEL=folder [DATA=folder]` measures speed and error of a W8A8 model in OpenVINO and ONNX Runtime.
# `make study [DATA=folder]` tests the paper's claims and scores the full fits. It takes many hours; rerun it to resume.
# `make gpu [MINUTES=20] [DATA=folder] [AGAINST=checkout]` runs and measures what only a GPU can show, then times the full fits on two GPUs.
# `make paper DATA=folder [SCALE=1/200] [SEEDS="0 1 2"] [EVALUATION=subfolder]` runs the paper's comparison, at a share of the published lengths.
# `make docs` builds the documentation into site/, and fails on any warning.
VERSION := $(shell cat .python-version)
PYTHON ?= python$(VERSION)
VENV ?= .venv
BIN := $(VENV)/bin
IS_VERSION := -c "import sys; sys.exit(not sys.version.startswith('$(VERSION).'))" 2> /dev/null
# pyenv would prefer this variable to .python-version.
unexport PYENV_VERSION
PYTEST := $(BIN)/python -m pytest -n logical --maxprocesses 4 --dist worksteal

.PHONY: python demo test test-all stress test-windows test-arm test-phone test-install lint docs study bench gpu paper clean

demo: $(VENV)/installed
	@# Hide a GPU that this PyTorch can't use. Each command then shows that choice.
	$(eval ON := $(shell $(BIN)/python -c "from ptq4vm.models.devices import find_gpu_problem as f; print('CUDA_VISIBLE_DEVICES=' if f() else '')"))
	$(BIN)/ptq4vm weights rvm_mobilenetv3
	$(ON) $(BIN)/ptq4vm quantize --recipe demo --frames 4
	@echo
	@echo "The 8-bit model is ready. The paper's two 4-bit fits follow."
	@echo "They only show the mechanics, and are far too short to give a good model."
	@echo
	$(ON) $(BIN)/lightning fit --config demo/biq.yaml --config logger/wandb.yaml
	$(ON) $(BIN)/lightning fit --config demo/gac.yaml --config logger/wandb.yaml
	$(BIN)/ptq4vm report runs/demo_w4a4/gac --out runs/demo_w4a4/report.html
	@echo
	@echo "What to open next:"
	@echo "  runs/demo/report.html       the exported 8-bit model, with its speed"
	@echo "  runs/demo_w4a4/report.html  the two short 4-bit fits, which only show the mechanics"
	@echo "  runs/wandb                  curves and pictures of the fits; upload: $(BIN)/wandb sync runs/wandb"
	@echo "  README.md                   the three commands that quantize RVM on real people"

test: $(VENV)/installed-test
	$(PYTEST) -m "not slow and not stress" tests/unit tests/smoke tests/gpu

test-all: test
	$(PYTEST) -m "slow and not stress"

stress: $(VENV)/installed-test
	$(PYTEST) -m stress -o faulthandler_timeout=0

test-windows: $(VENV)/installed
	tests/machines/windows.sh $(BIN)

test-arm: $(VENV)/installed-test
	tests/machines/arm.sh $(BIN)

test-phone: $(VENV)/installed-test
	tests/machines/phone.sh $(BIN)

test-install: python
	tests/machines/install.sh $(PYTHON)

lint: $(VENV)/installed-dev
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

docs: $(VENV)/installed-dev
	$(BIN)/sphinx-build --fail-on-warning --keep-going --fresh-env --quiet docs site

study: $(VENV)/installed
	$(BIN)/pip install --quiet --editable ".[peers]"
	$(BIN)/ptq4vm weights rvm_mobilenetv3
	$(if $(DATA),,$(BIN)/ptq4vm data runs/data)
	$(BIN)/python -m benchmarks.study --root "$(or $(DATA),runs/data)"

bench: $(VENV)/installed-test
	@test -n "$(MODEL)" || { echo "Name a W8A8 fit or run: make bench MODEL=FOLDER"; exit 2; }
	$(if $(DATA),,$(BIN)/ptq4vm data runs/data)
	$(BIN)/pip install --quiet --editable ".[peers]"
	$(BIN)/python -m benchmarks.speed.runtimes "$(MODEL)" --root "$(or $(DATA),runs/data)" --runtimes openvino onnxruntime

gpu: $(VENV)/installed
	$(BIN)/python -m benchmarks.gpu $(if $(MINUTES),--minutes $(MINUTES)) --root "$(or $(DATA),builtin)" \
		$(if $(AGAINST),--against "$(AGAINST)")
	$(BIN)/python -m benchmarks.speed.scaling --accelerator gpu --root "$(or $(DATA),builtin)"

paper: $(VENV)/installed
	@test -n "$(DATA)" || { echo "Name the data folder: make paper DATA=FOLDER [SCALE=1/200]"; exit 2; }
	$(BIN)/ptq4vm weights rvm_mobilenetv3
	$(BIN)/python -m benchmarks.study.paper --root "$(DATA)" --scale "$(or $(SCALE),1)" --seeds $(or $(SEEDS),0) \
		$(if $(EVALUATION),--evaluation "$(EVALUATION)")

python:
	@$(PYTHON) $(IS_VERSION) || { \
		echo "ptq4vm needs Python $(VERSION), but $(PYTHON) is missing or another version."; \
		echo "Install it with 'uv python install $(VERSION)' or 'pyenv install $(VERSION)', or from python.org."; \
		echo "If it has another name: make PYTHON=/path/to/python"; \
		exit 2; } >&2

# An environment that is missing, or has another Python, is made anew.
ifneq ($(shell $(BIN)/python $(IS_VERSION) && echo yes),yes)
.PHONY: $(BIN)/python
$(BIN)/python: python
	$(PYTHON) -m venv --clear $(VENV)
endif

$(VENV)/installed: setup.cfg $(BIN)/python
	$(BIN)/pip install --quiet --editable .
	touch $@

$(VENV)/installed-test: setup.cfg $(BIN)/python
	$(BIN)/pip install --quiet --editable ".[test]"
	touch $@ $(VENV)/installed

$(VENV)/installed-dev: setup.cfg $(BIN)/python
	$(BIN)/pip install --quiet --editable ".[dev,docs,test]"
	touch $@ $(VENV)/installed-test $(VENV)/installed

clean:
	rm -rf $(VENV) runs site
