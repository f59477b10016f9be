# .ci/run runs `check`, `docs`, `test` and `test-long`. Every target sets up what it needs, from a bare clone.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
export OMP_NUM_THREADS ?= 1
export TAPESTRY_DEDICATED ?= 1
# Order in sets of names decides who is told first: fixed, a failure in virtual time is the same the next time.
export PYTHONHASHSEED ?= 0
# Tests start hundreds of processes, and each would compile the sources anew.
unexport PYTHONDONTWRITEBYTECODE

WORKERS ?= 2
# The tests of a file share its fixtures, so one worker runs them all.
PYTEST = $(BIN)/pytest -n $(WORKERS) --dist loadfile --no-loadscope-reorder
PIP := $(BIN)/pip install --quiet --no-compile --constraint constraints.txt
# pip would compile on one core, also the libraries' own tests and hundreds of unused models.
# Some files are for other Pythons, and fail.
COMPILE := $(BIN)/python -W ignore -m compileall -qq -x '/tests/|/transformers/models/(?!auto/)' $(VENV)/lib
# Only the command line names a lab: some systems have NAME in their environment.
NAME :=

.PHONY: help setup check test test-long oldest reference docs demo bench gpu wheel released clean lab

setup: $(READY) ## installs Tapestry and its tools into .venv
	@$(BIN)/python -m compileall -q swarm peers bootstrap benchmarks

# Without python3-venv, venv fails after it has made bin/python, so only bin/pip shows that it has finished.
$(READY): pyproject.toml constraints.txt $(wildcard swarm/vector/*.[ch])
	@$(PYTHON) -c 'import sys; sys.exit(0 if (3, 14) <= sys.version_info < (3, 16) else "Tapestry needs Python 3.14 or 3.15: make PYTHON=python3.14 setup")'
	@test -x $(BIN)/python -a -x $(BIN)/pip || $(PYTHON) -m venv $(VENV) || { echo "venv is missing: apt-get install python3-venv"; exit 1; }
	@echo "setting up $(VENV) (a few minutes, once)"
	@rm -f swarm/vector/_*.so
	$(PIP) setuptools
	@$(BIN)/python -m scripts.install_torch
	$(COMPILE) & $(PIP) --no-build-isolation --editable '.[dev]' && wait
	@$(COMPILE) -j 0 || true
	@touch $@

help:
	@awk -F ':.* ## ' '/^[a-z-]+:/ && NF == 2 { printf "  %-11s %s\n", $$1, $$2 }' Makefile

# The pass for Windows checks all portable code, so the one for Linux needs only the files that may differ from it.
check: NOT_PORTABLE = bootstrap benchmarks swarm/platform/posix swarm/sandbox \
	$$(grep -rlE '(sys|swarm)\.platform' --include='*.py' --exclude-dir=windows swarm peers)
check: setup ## ruff, pyright and import-linter
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/pyright $(NOT_PORTABLE)
	$(BIN)/pyright --project pyright-windows.json
	$(BIN)/lint-imports

test: setup ## the quick tests of every package, and one swarm of real processes; needs no network
	$(PYTEST) --suite quick

# Real peers keep making rounds while their test waits, so a slow test also costs more. Simulations have no deadlines
# in real time, and therefore run beside them at a low priority.
test-long: setup ## the slow tests: real peers, real models, long simulations and the Spin models
	nice $(PYTEST) --suite long --timeout 3000 tests/simulated & \
	$(PYTEST) --suite long --ignore tests/simulated; status=$$?; wait $$! && exit $$status

# In these environments, another torch hides the one in .venv, whose other packages are found behind it.
.cache/cuda/.ready: tests/lab/cuda/requirements.txt
.cache/oldest/.ready: tests/oldest_torch.txt
.cache/cuda/.ready .cache/oldest/.ready: | $(READY)
	$(BIN)/python -m venv --clear --without-pip $(@D)
	$(BIN)/uv pip install --quiet --no-cache --python $(@D) --requirement $^
	echo "import site; site.addsitedir('$$(echo "$(CURDIR)"/$(VENV)/lib/*/site-packages)')" > $$(echo $(@D)/lib/*/site-packages)/tapestry.pth
	@touch $@

oldest: setup .cache/oldest/.ready ## the training tests again, with the oldest supported torch (Python 3.14, 6 GB of disk)
	.cache/oldest/bin/python -m pytest -n 2 -m "not long and not lab" tests/unit/diloco tests/unit/peers/training tests/unit/peers/models

reference: setup ## regenerates docs/reference and the README's figures from the code and the result files
	$(BIN)/python -m tests.reference

# MkDocs gets an environment of its own, so that `make setup` does not grow and the site needs no torch.
.cache/docs/.ready: docs/site/requirements.txt
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --no-compile --no-deps --requirement $<
	@touch $@

docs: .cache/docs/.ready ## builds the manual as a site in out/site, and checks its links
	.cache/docs/bin/mkdocs build --strict
	@echo "To read it: $(PYTHON) -m http.server --bind 127.0.0.1 --directory out/site"

demo: setup ## three regions train one shared model on this machine
	$(BIN)/tapestry demo --out out/demo

bench: setup ## our all-reduce beside hivemind's and gloo's, in one run
	$(BIN)/tapestry bench allreduce --peers 4 --mb 128 --baseline hivemind --baseline gloo
	$(BIN)/tapestry bench quantise

gpu: setup ## what only an accelerator can show, as one JSON file (ten minutes, or MINUTES=n)
	$(BIN)/python -m tests.lab.gpu $(if $(MINUTES),--minutes $(MINUTES)) $(if $(PATIENCE),--patience $(PATIENCE))

wheel: setup ## builds the wheel for Windows into dist (needs MinGW and micromamba)
	$(BIN)/python -m scripts.windows_wheel

released: setup ## at a release: stores what it writes, offers and sends, for the tests of later ones (a few minutes)
	$(BIN)/python -m tests.compat.released
	$(BIN)/python -m tests.compat.released.write_runs
	$(BIN)/python -m tests.compat.programs $$(git rev-parse --short=7 HEAD)
	$(BIN)/python -m tests.compat.growing

clean: ## removes what the targets made, except the cache of texts
	rm -rf $(VENV) swarm/vector/_*.so out .pytest_cache .ruff_cache .hypothesis build dist *.egg-info

# The list needs no set-up. Before it runs a lab, the runner makes `setup` and the environments that the lab names.
lab: ## lists the long experiments of tests/lab/labs.toml and their stale results; NAME=x runs one
	@$(or $(wildcard $(BIN)/python),$(PYTHON)) -m scripts.labs $(NAME)

# torchtitan pins an older `datasets` than Tapestry does, so it gets an environment of its own.
.cache/titan/.ready: tests/lab/titan/requirements.txt
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --no-compile torch==2.13.0 --requirement $<
	@touch $@

# Flower gets an environment of its own, because it is only a competitor.
.cache/flower/.ready: tests/lab/flower/requirements.txt | $(READY)
	$(BIN)/python -m venv --clear --without-pip $(@D)
	$(BIN)/uv pip install --quiet --python $(@D) --requirement $<
	@touch $@

# torchft is only a competitor too. It has no build for Python 3.14, so it gets 3.13 with the libraries of .venv.
.cache/torchft/.ready: tests/lab/shakespeare/requirements.txt constraints.txt | $(READY)
	$(BIN)/uv venv --quiet --clear --python 3.13 $(@D)
	{ $(BIN)/python -c 'import torch; print("torch==" + torch.__version__.partition("+")[0])'; \
		grep -vE '^(opentelemetry|importlib-metadata|protobuf|grpcio)' constraints.txt; } > $(@D)/constraints.txt
	$(BIN)/uv pip install --quiet --python $(@D) --requirement $< --requirement pyproject.toml \
		--constraint $(@D)/constraints.txt
	@touch $@

# Jupyter stands for a user's own environment, which the notebook must leave as it is.
.cache/jupyter/.ready: tests/lab/notebook/requirements.txt | $(READY)
	$(BIN)/python -m venv --clear --without-pip $(@D)
	$(BIN)/uv pip install --quiet --python $(@D) --requirement $<
	@touch $@
