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
.PHONY: test test-long test-cluster test-seeds test-slow
.PHONY: test-simulated test-other-long main-lane spare-lane
.PHONY: test-range test-extras test-next test-without-ray
.PHONY: test-release release-ray-lanes release-small-rays release-spare-lane
.PHONY: release-own-ray release-machines release-chaos release-bench release-long soak soak-chaos soak-seeds
# For `make chaos`: the duration, and the seed of the fault schedule (default: random).
MINUTES ?= 5
SEED ?=
# The number of processes for the tests without Ray.
WORKERS ?= $(shell nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)
# For `make test-seeds`: the first seed. It is a checksum of the commit ID or, without a repository, of the source.
CHECKSUM = $(firstword $(shell { test -e .git && git rev-parse HEAD \
	|| find rayraft tests -name '*.py' | LC_ALL=C sort | xargs cat; } | cksum))
FROM ?= $(CHECKSUM)
# For `make soak`: the time limit, and the first seed, which is new in every run unless SEED is set.
SOAK_MINUTES ?= 30
STARTED := $(shell date +%s)
SOAK_SEED := $(or $(SEED),$(STARTED))
SOAK_UNTIL := $(shell echo $$(($(STARTED) + 60 * $(SOAK_MINUTES))))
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
QUICK_TESTS = $(PYTEST) -m 'not long and not cluster' $(PARALLEL)
LONG_TESTS = $(PYTEST) -m 'long and not cluster and not release' $(PARALLEL)
# Their clocks are simulated, so they pass however little of a core they get.
SIMULATED_TESTS = tests/lab/simulation tests/model
# Each starts a cluster of several machines, which would starve a second Ray on two cores.
MACHINE_TESTS = tests/emulated tests/slurm tests/lab/chaos/test_wrong_disks.py
# Their subjects depend on the interpreter: its bytecode, frames, object layout, pickles or imports.
INTERPRETER_TESTS = tests/formats tests/util tests/test_lazy_imports.py \
	$(addprefix tests/machine/,ambient code hashing pickling sharding/test_isolation.py) \
	tests/replica/snapshots/test_set_order.py tests/workflows/values
# Collecting all files takes a quarter of a minute in each process.
RELEASE_FILES = $(shell grep -rlF --include='test_*.py' mark.release tests | LC_ALL=C sort)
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

# `test`, `test-long`, `test-cluster` and `test-release` divide all tests among themselves.
test: $(STAMP)-test
	$(QUICK_TESTS)
	@$(PYTEST) $(SMOKE_TESTS)

test-long: install-applications
	$(LONG_TESTS)

# One process runs the tests with their own Ray before it starts a shared one, so at most two Rays run.
test-cluster: install-applications
	@$(PYTEST) -m 'cluster and not release' $(addprefix --deselect=,$(SMOKE_TESTS)) \
		-n 2 --dist loadgroup --no-loadscope-reorder

# The spare lane has a low priority, and gets the time in which the tests on Ray wait.
test-slow: install-applications
	@$(MAKE) --jobs=2 --keep-going --output-sync --no-print-directory main-lane spare-lane

# Makes the targets $(2) one after another with the command $(1), even if one fails.
in_turn = status=0; for target in $(2); do $(1) $$target || status=1; done; exit $$status

main-lane:
	+@$(call in_turn,$(MAKE),test-cluster test-other-long)

spare-lane:
	+@$(call in_turn,nice -n 15 $(MAKE),test-simulated test-seeds)

# A test may get almost no time until the main lane ends.
test-simulated: install-applications
	$(LONG_TESTS) --timeout=3600 $(SIMULATED_TESTS)

test-other-long: install-applications
	$(LONG_TESTS) $(addprefix --ignore=,$(SIMULATED_TESTS))

# What depends on the interpreter, and the release samples, on the next Python. Tests that import Ray or rocksdict are skipped.
test-next:
	$(MAKE) $(NEXT) test-without-ray

test-without-ray: $(STAMP)-without-ray
	$(QUICK_TESTS) -rfE $(INTERPRETER_TESTS)
	$(PYTEST) -m 'not cluster' -n $(WORKERS) -rfE tests/releases

test-seeds: $(STAMP)
	@echo 'To repeat this run: make test-seeds FROM=$(FROM)'
	$(BIN)/rayraft simulate --from $(FROM) --seeds 100 --seconds 10

# What CI has no time for. It has no fresh seeds, so a failure is a regression.
test-release: install-applications
	@$(MAKE) --jobs=3 --keep-going --output-sync --no-print-directory release-ray-lanes release-spare-lane

release-ray-lanes:
	+@$(call in_turn,$(MAKE),release-machines release-chaos release-small-rays)

release-small-rays: release-own-ray release-bench

release-spare-lane:
	+@$(call in_turn,nice -n 15 $(MAKE),release-long spec)

release-machines: install-applications
	$(PYTEST) -m 'release and cluster' $(MACHINE_TESTS)

release-own-ray: install-applications
	@$(PYTEST) -m 'release and cluster' $(filter-out $(addsuffix %,$(MACHINE_TESTS)),$(RELEASE_FILES))

release-long: install-applications
	@$(PYTEST) -m 'release and not cluster' --timeout=3600 $(RELEASE_FILES)

release-chaos: $(STAMP)
	$(BIN)/rayraft chaos --mixed --minutes 3 --seed 18

release-bench: $(STAMP)
	$(TINY_BENCH) --nodes 1 --only open-loop,breakdown,value-size,group-size,links,memory,idle,imports,tls \
		--offered 0.5 --value-sizes 1024 --group-sizes 1,3 --memory-commands 80 --shards 2
	$(TINY_BENCH) --nodes 1 --only snapshots,growth,large-calls,sharding,reshard \
		--shards 2 --snapshot-keys 1000 --growth-records 1200 --array-mb 0.1 --pushes 2
	$(TINY_BENCH) --nodes 1 --only peers,steady-state,gateway,workers,handles,slow-disk,queue,durable --state-mb 10
	$(TINY_BENCH) --only recovery,archive,coordination,workflows,disk \
		--kills 1 --recovery-commands 100 --archive-gb 0.001 --archive-records 100 --runs 5 --disk-gb 0.002
	$(BIN)/rayraft bench --only network,locality --machines 4 --delay-ms 5 --seconds 0.3 --records 1000

# A search on fresh seeds. A chaos run gets a sixth of the time, and the generated tests the rest.
soak:
	@echo 'To repeat this run: make soak SEED=$(SOAK_SEED)'
	@$(MAKE) --keep-going --no-print-directory soak-chaos soak-seeds SEED=$(SOAK_SEED) SOAK_UNTIL=$(SOAK_UNTIL)

soak-chaos: $(STAMP)
	$(BIN)/rayraft chaos --mixed --minutes $$((($(SOAK_MINUTES) + 5) / 6)) --seed $(SOAK_SEED)

# It ends at the first round that finds something. No test uses over 10,000 seeds in a round, but hundreds of them take
# longer than the usual limit for a hang.
soak-seeds: $(STAMP)
	@seed=$(SOAK_SEED); while [ $$(date +%s) -lt $(SOAK_UNTIL) ]; do \
		echo "To repeat this round: make soak-seeds SEED=$$seed"; \
		$(PYTEST) --soak $$seed --soak-until $(SOAK_UNTIL) $(PARALLEL) --timeout=3600 -rfE || exit; \
		seed=$$((seed + 10000)); \
	done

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
	rm -rf .venv .venv-next .venv-oldest demo-out bench-out chaos-out ci-timings.tsv site .pytest_cache .mypy_cache .ruff_cache
