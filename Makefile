# Start with `make demo` and `make test`. Every target creates the virtual environment and installs what it needs.
PYTHON ?= python3
VENV ?= .venv
# Extra pip requirements that pin versions: PINS='ray==2.49.0'.
PINS ?=
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed

.PHONY: demo docs spec bench bench-quick chaos lint format clean .venv
.PHONY: test test-long test-cluster test-seeds test-all test-range
# For `make chaos`: the duration, and the seed of the fault schedule (default: random).
MINUTES ?= 5
SEED ?=
# For the tests without Ray. Tests with Ray run one at a time.
WORKERS ?= $(shell nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)
# For `make test-all`: PART=2/24 runs the second of 24 parts.
PART ?= 1/1
# For `make test-seeds`: the first seed. It is a checksum of the commit ID or, without a repository, of the source.
CHECKSUM = $(firstword $(shell { test -e .git && git rev-parse HEAD \
	|| find rayraft tests -name '*.py' | LC_ALL=C sort | xargs cat; } | cksum))
FROM ?= $(CHECKSUM)
PYTEST = $(BIN)/python -m pytest $(PYTEST_FLAGS)
PARALLEL = -n $(WORKERS) --dist loadfile
# Every test process and every node would otherwise compile its modules again.
unexport PYTHONDONTWRITEBYTECODE

.venv: $(STAMP)

# Installs rayraft with the extras $(1). Compiling all of their modules would double the time.
define install
test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
$(BIN)/python -m pip install --quiet --no-compile --disable-pip-version-check -e '.[$(1)]' $(PINS)
touch $@
endef

$(STAMP): pyproject.toml
	$(call install,dev)

$(STAMP)-%: pyproject.toml
	$(call install,$*)

demo: $(STAMP)-plot
	$(BIN)/rayraft demo

# Naming the files of the smoke tests saves collecting all others again.
test: $(STAMP)-test
	$(PYTEST) --suite fast $(PARALLEL)
	@$(PYTEST) --suite smoke $(sort $(shell grep -rl --include='test_*.py' 'mark\.smoke' tests))

test-long: $(STAMP)
	$(PYTEST) --suite long $(PARALLEL) --durations=10

test-cluster: $(STAMP)
	$(PYTEST) --suite cluster --durations=10

test-seeds: $(STAMP)
	@echo 'To repeat this run: make test-seeds FROM=$(FROM)'
	$(BIN)/rayraft simulate --from $(FROM) --seeds 300 --seconds 10

test-all: $(STAMP) $(STAMP)-applications
	$(PYTEST) --part $(PART)
	$(PYTEST) -m 'cluster and not slow' --no-links --part $(PART)

# The oldest and newest supported versions. Both Python versions must be installed.
test-range:
	$(MAKE) test VENV=.venv-oldest PYTHON=python3.10 PINS='ray==2.49.0'
	$(MAKE) test VENV=.venv-newest PYTHON=python3.14

# Regenerates the reference pages, then builds the site.
docs: $(STAMP)-docs
	$(BIN)/python docs/api_reference.py
	$(BIN)/python docs/cli_reference.py
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --quiet
	@echo 'Open site/index.html'

spec: $(STAMP)
	$(PYTEST) --durations=0 tests/spec

bench: $(STAMP)-plot,peers,archive
	$(BIN)/rayraft bench --only all --repeats 3 --html bench-out

bench-quick: $(STAMP)-peers
	$(BIN)/rayraft bench quick

chaos: $(STAMP)-plot
	$(BIN)/rayraft chaos --minutes $(MINUTES) $(if $(SEED),--seed $(SEED))

lint: $(STAMP)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy

format: $(STAMP)
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

clean:
	rm -rf .venv .venv-oldest .venv-newest demo-out bench-out chaos-out site .pytest_cache .mypy_cache .ruff_cache
