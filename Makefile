# Start with `make demo` and `make test`. Every target creates the virtual environment if needed.
PYTHON ?= python3
VENV ?= .venv
# Extra pip requirements that pin versions: PINS='ray==2.49.0'.
PINS ?=
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed

.PHONY: demo docs test test-long test-all test-range spec bench bench-quick chaos lint format clean .venv
# For `make chaos`: the duration, and the seed of the fault schedule (default: random).
MINUTES ?= 5
SEED ?=
# For `make test`: one more worker than cores, because some tests block on a disk or a subprocess.
WORKERS ?= $(shell expr $$(nproc) + 1)

.venv: $(STAMP)

$(STAMP): pyproject.toml
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -e '.[dev]' $(PINS)
	touch $@

demo: $(STAMP)
	$(BIN)/rayraft demo

test: $(STAMP)
	$(BIN)/python -m pytest -m 'not slow and not long and not cluster' -n $(WORKERS) --dist loadscope
	$(BIN)/python -m pytest -m 'not slow and not long and cluster' -n 2 --dist loadfile

# Tests that would push `make test` past eight minutes on two cores.
test-long: $(STAMP)
	$(BIN)/python -m pytest -m 'long and not slow' -n 2 --dist load

test-all: $(STAMP)
	$(BIN)/python -m pytest
	$(BIN)/python -m pytest -m 'not slow and cluster' -n 2 --dist loadfile --no-links

# The oldest and newest supported versions. Both Python versions must be installed.
test-range:
	$(MAKE) test VENV=.venv-oldest PYTHON=python3.10 PINS='ray==2.49.0'
	$(MAKE) test VENV=.venv-newest PYTHON=python3.14

# Regenerates the reference pages, then builds the site.
docs: $(STAMP)
	$(BIN)/python docs/api_reference.py
	$(BIN)/python docs/cli_reference.py
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --quiet
	@echo 'Open site/index.html'

spec: $(STAMP)
	$(BIN)/python -m pytest --durations=0 tests/spec

bench: $(STAMP)
	$(BIN)/rayraft bench --only all --repeats 3 --html bench-out

bench-quick: $(STAMP)
	$(BIN)/rayraft bench quick

chaos: $(STAMP)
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
