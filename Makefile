# Start with `make demo` and `make test`. Every target creates the virtual environment and installs what it needs.
# Ray has no build for Python 3.15 yet. `.python-version` names the same version.
PYTHON ?= python3.14
NEXT_PYTHON ?= python3.15
VENV ?= .venv
# Extra pip requirements that pin versions: PINS='ray==2.54.0'.
PINS ?=
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed

.PHONY: demo docs spec bench bench-quick chaos lint format clean .venv .venv-next install-applications
.PHONY: test test-long test-cluster test-shared-ray test-own-ray test-seeds test-slow
.PHONY: test-simulated test-other-long second-lane spare-lane
.PHONY: test-range test-extras test-next test-without-ray
.PHONY: soak soak-seeds soak-machines soak-slurm soak-chaos soak-bench
# For `make chaos`: the duration, and the seed of the fault schedule (default: random).
MINUTES ?= 5
SEED ?=
# The number of test processes. At most two of them use Ray.
WORKERS ?= $(shell nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)
# For `make test-seeds`: the first seed. It is a checksum of the commit ID or, without a repository, of the source.
CHECKSUM = $(firstword $(shell { test -e .git && git rev-parse HEAD \
	|| find rayraft tests -name '*.py' | LC_ALL=C sort | xargs cat; } | cksum))
FROM ?= $(CHECKSUM)
# For `make soak`: the first seed, which is new in every run unless SEED is set.
SOAK_SEED := $(or $(SEED),$(shell date +%s))
# Compiling the modules of all packages would double the time.
PIP_INSTALL = $(BIN)/python -m pip install --quiet --no-compile --disable-pip-version-check
PYTEST = $(BIN)/python -m pytest $(PYTEST_FLAGS)
PARALLEL = -n $(WORKERS) --dist loadfile
# The cluster tests that `make test` runs. `make test-cluster` runs the others.
SMOKE_TESTS = \
	tests/ray/test_failures.py::test_group_recovers_after_all_nodes_are_killed_at_once \
	tests/ray/admin/test_backup.py::test_backup_restores_into_a_new_group_with_its_own_cluster_id \
	tests/ray/sharding/test_sharding.py::test_custom_class_can_be_sharded_and_upgraded \
	tests/workflows/on_ray/test_flows.py::test_remote_steps_behave_as_ray_tasks \
	'tests/releases/test_cluster.py::test_group_stored_by_an_older_release_starts[4e3924d/desk]'
CLUSTER_TESTS = $(PYTEST) -m cluster $(addprefix --deselect=,$(SMOKE_TESTS)) --durations=20
LONG_TESTS = $(PYTEST) -m 'long and not cluster' $(PARALLEL) --durations=10
# Their clocks are simulated, so they pass however little of a core they get.
SIMULATED_TESTS = tests/lab/simulation tests/model
NEXT = --no-print-directory VENV=.venv-next PYTHON=$(NEXT_PYTHON)
TINY_BENCH = $(BIN)/rayraft bench --seconds 0.2 --records 1000 --commands 20 --batch 20 --outstanding 64 \
	--callers 4 --caller-processes 2
# Every test process and every node would otherwise compile its modules again.
unexport PYTHONDONTWRITEBYTECODE

.venv: $(STAMP)

.venv-next:
	$(MAKE) $(NEXT) .venv-next/.installed-without-ray

install-applications: $(STAMP) $(STAMP)-applications

# Installs rayraft with the extras $(1).
define install
test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
$(PIP_INSTALL) -e '.[$(1)]' $(PINS)
touch $@
endef

$(STAMP): pyproject.toml
	$(call install,dev)

$(STAMP)-without-ray: pyproject.toml
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m tests.requirements > $(VENV)/requirements.txt
	$(PIP_INSTALL) -r $(VENV)/requirements.txt
	$(PIP_INSTALL) --no-deps -e .
	touch $@

$(STAMP)-%: pyproject.toml
	$(call install,$*)

demo: $(STAMP)-plot
	$(BIN)/rayraft demo

# `test`, `test-long` and `test-cluster` divide all tests among themselves.
test: $(STAMP)-test
	$(PYTEST) -m 'not long and not cluster' $(PARALLEL)
	@$(PYTEST) $(SMOKE_TESTS)

test-long: install-applications
	$(LONG_TESTS)

# Tests on Ray wait much of the time, so those on the shared Ray run beside those that start their own.
test-cluster: install-applications
	@$(MAKE) --jobs=$(WORKERS) --keep-going --output-sync --no-print-directory test-shared-ray test-own-ray

# Three lanes, with at most two Rays. The spare lane has a low priority, and gets the time in which the others wait.
test-slow: install-applications
	@$(MAKE) --jobs=3 --keep-going --output-sync --no-print-directory test-shared-ray second-lane spare-lane

# Makes the targets $(2) one after another with the command $(1), even if one fails.
in_turn = status=0; for target in $(2); do $(1) $$target || status=1; done; exit $$status

second-lane:
	+@$(call in_turn,$(MAKE),test-own-ray test-other-long)

spare-lane:
	+@$(call in_turn,nice -n 15 $(MAKE),test-simulated test-seeds)

# A test may get almost no time until the other lanes end.
test-simulated: install-applications
	$(LONG_TESTS) --timeout=3600 $(SIMULATED_TESTS)

test-other-long: install-applications
	$(LONG_TESTS) $(addprefix --ignore=,$(SIMULATED_TESTS))

test-shared-ray: install-applications
	@$(CLUSTER_TESTS) -k on_shared_ray

test-own-ray: install-applications
	@$(CLUSTER_TESTS) -k 'not on_shared_ray'

# The quick tests and the release samples on the next Python. Those that import Ray or rocksdict are skipped.
test-next:
	$(MAKE) $(NEXT) test-without-ray

test-without-ray: $(STAMP)-without-ray
	$(PYTEST) -m 'not long and not cluster' $(PARALLEL) -rfE --ignore=tests/releases
	$(PYTEST) -m 'not cluster' -n $(WORKERS) -rfE tests/releases

test-seeds: $(STAMP)
	@echo 'To repeat this run: make test-seeds FROM=$(FROM)'
	$(BIN)/rayraft simulate --from $(FROM) --seeds 100 --seconds 10

soak:
	@echo 'To repeat this run: make soak SEED=$(SOAK_SEED)'
	@$(MAKE) --keep-going --no-print-directory \
		soak-seeds soak-machines soak-slurm soak-chaos soak-bench spec SEED=$(SOAK_SEED)

# One test runs hundreds of seeds, which takes longer than the usual limit for a hang.
soak-seeds: $(STAMP)
	$(PYTEST) --soak $(SOAK_SEED) -m 'not soak' $(PARALLEL) --timeout=3600 --durations=10

# One test at a time, because each runs a cluster of several machines.
soak-machines: $(STAMP)
	$(PYTEST) --soak $(SOAK_SEED) -m soak --ignore=tests/slurm --durations=10

soak-slurm: $(STAMP)
	$(PYTEST) --soak $(SOAK_SEED) -m soak tests/slurm --durations=10

soak-chaos: $(STAMP)
	$(BIN)/rayraft chaos --mixed --minutes 5 --seed $(SOAK_SEED)

soak-bench: $(STAMP)
	$(TINY_BENCH) --nodes 1 --only open-loop,breakdown,value-size,group-size,links,memory,idle,imports,tls \
		--offered 0.5 --value-sizes 1024 --group-sizes 1,3 --memory-commands 80 --shards 2
	$(TINY_BENCH) --nodes 1 --only snapshots,growth,large-calls,sharding,reshard \
		--shards 2 --snapshot-keys 1000 --growth-records 1200 --array-mb 0.1 --pushes 2
	$(TINY_BENCH) --nodes 1 --only peers,steady-state,gateway,workers,handles,slow-disk,queue,durable --state-mb 10
	$(TINY_BENCH) --only recovery,archive,coordination,workflows,disk \
		--kills 1 --recovery-commands 100 --archive-gb 0.001 --archive-records 100 --runs 5 --disk-gb 0.002
	$(BIN)/rayraft bench --only network,locality --machines 4 --delay-ms 5 --seconds 0.3 --records 1000

# The lower bounds in pyproject.toml, from the list named $(1) to the one named $(2), as pins.
lower_bounds = $(shell sed -n '/^$(1) = /,/^$(2) = /p' pyproject.toml \
	| grep -oE '"[][a-z0-9-]+>=[0-9.]+' | sed -E 's/"|\[.*\]//g; s/>=/==/')

# The oldest supported versions.
# The last extras are installed separately, because DBOS needs a newer PyYAML than rayraft does.
test-range:
	$(MAKE) test VENV=.venv-oldest PINS='$(call lower_bounds,dependencies,tls)'
	.venv-oldest/bin/python -m pytest $(PYTEST_FLAGS) tests/durable_actors/test_on_ray.py::test_a_synchronous_actor
	$(MAKE) test-extras VENV=.venv-oldest PINS='$(call lower_bounds,peers,notebooks)'

# The tests of the extras' packages that `make test` leaves out.
test-extras: $(STAMP)-test,plot,hdr,peers,notebooks
	$(PYTEST) -m 'long and not cluster' $(PARALLEL) \
		tests/bench/test_exports.py tests/bench/test_group_descriptions.py tests/bench/test_overview.py \
		tests/bench/test_report.py tests/bench/test_workflows.py tests/lab/chaos/test_report.py \
		tests/archive/test_buckets.py tests/archive/test_cloud_responses.py tests/archive/test_backup_urls.py \
		tests/archive/test_urls.py tests/gateway/test_certificates.py tests/workflows/test_cron.py
	$(PYTEST) tests/test_notebooks.py tests/bench/test_caller_processes.py
	$(TINY_BENCH) --only peers,coordination

# Regenerates the reference pages, then builds the site.
docs: $(STAMP)-docs
	$(BIN)/python docs/api_reference.py
	$(BIN)/python docs/cli_reference.py
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --quiet
	@echo 'Open site/index.html'

spec: $(STAMP)
	$(BIN)/python -m tests.spec.tlc

bench: $(STAMP)-plot,peers,archive,tls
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
	rm -rf .venv .venv-next .venv-oldest demo-out bench-out chaos-out site .pytest_cache .mypy_cache .ruff_cache
