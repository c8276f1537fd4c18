# Every target installs what it needs. The machine needs only Python >= 3.11, pip and make.
# Environments live in .venv (and .venv-bench, .venv-3.12...). Their stamp files depend on the
# lock files, so after a lock file changes, the next target updates the environment.

PYTHON  ?= $(shell tools/find-python.sh)
JOBS    ?= 3
MINUTES ?= 10
PYTHONS ?= 3.12 3.13 3.14
CONTRACT ?= tests/contract tests/process/contract
# A short run on real nodes: the log, forwarding, the lifecycle of stores, and nodes killed under load.
ON_NODES ?= $(patsubst %,tests/cluster/test_%.py,chaos forwarding lives local_cluster)
ON_ENCRYPTED_NODES = $(patsubst %,tests/cluster/test_%.py,encrypted_nodes encryption stuck_periods take_over)
# A short run of the console in Chromium, of clients in other languages, and of a worker.
ON_WEB ?= tests/process/console/test_browser.py::test_a_visit_by_keyboard_alone \
        tests/process/console/test_browser.py::test_a_page_of_another_origin_changes_nothing \
        $(patsubst %,tests/process/http/test_%.py,typescript manual rights) \
        tests/process/kurrent/test_node.py::test_the_node_client_reads_and_writes_one_store \
        tests/process/kurrent/test_access.py::test_tenants_with_the_same_streams_see_nothing_of_each_other \
        tests/process/worker/test_booking_example.py::test_from_the_first_booking_to_the_erasure
# A short run of KurrentDB's protocol that uses each of its libraries: h2, protobuf, RE2 and the client.
ON_KURRENT ?= $(addprefix tests/process/kurrent/test_,multi_stream.py subscriptions.py \
        streams.py::test_filters streams.py::test_any_bytes_come_back \
        groups.py::test_retries_parking_and_replay import.py::test_a_client_reads_the_same_from_both \
        $(addprefix bad_clients.py::test_,a_malformed_frame_ends_its_connection a_flood_ends_its_connection \
        regular_expressions_that_explode))
# The tests that depend most on the Python version: threads, event loops, forks and annotations.
ON_PYTHONS ?= $(CONTRACT) tests/unit/model tests/unit/golden tests/unit/server/test_blocking_connection.py tests/process/server/test_serve.py \
        $(ON_KURRENT)
WINDOWS_STAGES = windows-1 windows-2 windows-3 windows-4 windows-5
PROJECTIONS = tests/unit/projections tests/process/projections
VENV    := .venv
BIN     := $(VENV)/bin
PIP     := $(BIN)/python -m pip --disable-pip-version-check --no-input
TESTS    = -m pytest -p tests.support.second_try -n $(JOBS) --dist loadgroup --durations=25 $(REQUIRE:%=--require=%)
STAGE    = $(TESTS) -q -m '$(MARKS)' $(REPLAY:%=--replay=%)
BOTH_HALVES = --target=sync --target=async
QUICK    = tests/unit tests/contract tests/repo
# `make test` leaves these folders to CI, and the tests of the server that wait for timers or run many commands.
NOT_QUICK = $(addprefix tests/unit/,cli crash encryption eventsourcing lessons operations projections shipping sql tenants transfer verify) \
        $(patsubst %,tests/unit/server/test_%.py,another_history certificate limits outages restoring_everything \
        slow_networks token_expiry unanswered) \
        tests/repo/benchmarks tests/repo/runners
OTHERS   = $(PYTHONS:%=.venv-%/.made)
EDITABLE = -m pip --disable-pip-version-check install --quiet --no-deps --no-build-isolation --editable .

# FULL=1 gives a target the extent that it has in `make release-check`.
ifdef FULL
MARKS   ?= not stress
REPLAY  ?= 1
ON_REPLICATED = $(CONTRACT)
ON_LOWEST = tests/unit/cli tests/process/cli tests/unit/eventsourcing tests/process/eventsourcing \
        $(patsubst %,tests/unit/projections/test_%.py,calls contract locked) \
        tests/unit/transfer tests/process/console/test_events.py tests/process/console/test_login.py \
        $(patsubst %,tests/process/http/test_%.py,appending following mcp requests site stores) \
        tests/unit/server/test_frames.py tests/unit/server/test_blocking_connection.py tests/process/server/test_lost_connections.py \
        tests/process/server/test_serve.py tests/cluster/test_log_server.py tests/cluster/test_replication.py \
        tests/unit/cluster/test_stream_log.py $(ON_KURRENT)
else
MARKS   ?= not stress and not release
# The modules that change the catalog. `make contract` tests appends and consumers on replicated stores.
ON_REPLICATED = $(patsubst %,tests/contract/test_%.py,copy recovery restore store_removal stores templates tokens)
# A module for each group of libraries.
ON_LOWEST = tests/unit/cli/test_exits.py tests/unit/eventsourcing/test_applications.py tests/unit/projections/test_calls.py \
        tests/process/console/test_login.py tests/process/http/test_appending.py tests/process/http/test_mcp.py \
        tests/unit/server/test_frames.py tests/cluster/test_replication.py tests/process/kurrent/test_multi_stream.py
endif
# How many of the mutants that changed last `make check` runs.
LATEST  ?= 30

# Container images often set this variable. With it, every test process would recompile the package.
unexport PYTHONDONTWRITEBYTECODE
# Lets the other environments find the nats-server in .venv.
export PATH := $(PATH):$(CURDIR)/$(BIN)

.DEFAULT_GOAL := help
.PHONY: help demo demo-cluster nats minio s3-servers seaweedfs test nodes web postgres versions slow contract-cluster stress chaos check lint format \
        types imports surface generated mutants docs coverage bench wheel encryption pythons lowest lock clean \
        install clients ci release-check unit contract replicated soak mutants-changed cluster-appends \
        shared-appends contract-shared contract-encrypted deploy windows

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## /{printf "  make %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

# --- environments ----------------------------------------------------------------------------

$(VENV)/.made:
	@test -n "$(PYTHON)" || { echo "No Python >= 3.11 found: set PYTHON=/path/to/python3" >&2; exit 1; }
	tools/make-venv.sh "$(PYTHON)" $(VENV)
	@touch $@

$(VENV)/.run: $(VENV)/.made requirements/run.txt pyproject.toml
	$(PIP) install --quiet --no-compile --no-deps --require-hashes -r requirements/run.txt
	$(BIN)/python $(EDITABLE)
	@touch $@

# pip uses one core, so another one compiles the package meanwhile.
$(VENV)/.test: $(VENV)/.run requirements/test.txt
	$(BIN)/python -m compileall -q src & \
		$(PIP) install --quiet --no-compile --no-deps --require-hashes -r requirements/test.txt && wait
	@touch $@

$(VENV)/.check: $(VENV)/.test requirements/check.txt
	$(PIP) install --quiet --no-deps --require-hashes -r requirements/check.txt
	@touch $@

$(VENV)/.demo: $(VENV)/.run requirements/demo.txt
	$(PIP) install --quiet --no-build-isolation --no-deps --require-hashes -r requirements/demo.txt
	@touch $@

$(VENV)/.node: $(VENV)/.made requirements/package.json requirements/package-lock.json
	mkdir -p $(VENV)/node
	cp requirements/package.json requirements/package-lock.json $(VENV)/node
	npm ci --silent --ignore-scripts --no-audit --no-fund --prefix $(VENV)/node
	@touch $@

# It has its own folder, because other stages use the environment while it is installed.
$(VENV)/.generator: $(VENV)/.made requirements/generator.txt
	$(PIP) install --quiet --no-deps --require-hashes --upgrade --target $(VENV)/generator -r requirements/generator.txt
	@touch $@

$(VENV)/.lock: $(VENV)/.made requirements/lock.txt
	$(PIP) install --quiet --no-deps --require-hashes -r requirements/lock.txt
	@touch $@

.venv-deploy/.made: requirements/deploy.txt tools/install-validators.sh
	tools/make-venv.sh "$(PYTHON)" .venv-deploy
	.venv-deploy/bin/python -m pip --disable-pip-version-check install --quiet --no-deps --require-hashes -r requirements/deploy.txt
	tools/install-validators.sh .venv-deploy
	@touch $@

.venv-bench/.made: requirements/bench.txt pyproject.toml
	tools/make-venv.sh "$(PYTHON)" .venv-bench
	.venv-bench/bin/python -m pip --disable-pip-version-check install --quiet --no-deps --require-hashes -r requirements/bench.txt
	.venv-bench/bin/python $(EDITABLE)
	@touch $@

# The apsw build with encryption has the same module name as plain apsw. It is installed last, so
# that it overwrites plain apsw.
.venv-encryption/.made: requirements/test.txt requirements/encryption.txt pyproject.toml
	tools/make-venv.sh "$(PYTHON)" .venv-encryption
	.venv-encryption/bin/python -m pip --disable-pip-version-check install --quiet --no-deps --require-hashes -r requirements/test.txt
	.venv-encryption/bin/python -m pip --disable-pip-version-check install --quiet --force-reinstall --no-deps --require-hashes -r requirements/encryption.txt
	.venv-encryption/bin/python $(EDITABLE)
	@touch $@

.venv-lowest/.made: requirements/test.txt requirements/lowest.txt pyproject.toml
	tools/make-venv.sh "$(PYTHON)" .venv-lowest
	.venv-lowest/bin/python -m pip --disable-pip-version-check install --quiet --no-deps --require-hashes -r requirements/test.txt
	.venv-lowest/bin/python -m pip --disable-pip-version-check install --quiet --no-deps --require-hashes -r requirements/lowest.txt
	.venv-lowest/bin/python $(EDITABLE)
	@touch $@

.venv-windows/.made: $(VENV)/.run requirements/windows.txt tools/install-windows.sh
	tools/install-windows.sh $(BIN)/python
	@touch $@

# The wheel is installed as on Windows, with pyesdb.exe. Wine's Python needs pipes as its streams.
.venv-windows/.wheel $(WINDOWS_STAGES): private SHELL = bash -o pipefail
.venv-windows/.wheel: .venv-windows/.made tests/support/windows/sitecustomize.py $(shell find src -type f ! -name '*.pyc')
	rm -rf .venv-windows/wheel
	$(PIP) wheel --quiet --no-deps --no-build-isolation --wheel-dir .venv-windows/wheel .
	cp tests/support/windows/sitecustomize.py .venv-windows/python/Lib/site-packages
	: | tools/wine-python.sh .venv-windows/pip/pip install --quiet --no-index --no-deps --force-reinstall .venv-windows/wheel/*.whl 2>&1 | cat
	@touch $@

.PRECIOUS: .venv-3.%/.made
.venv-3.%/.made: requirements/test.txt requirements/kurrent.txt pyproject.toml
	python=$$(tools/other-python.sh 3.$*) && tools/make-venv.sh "$$python" $(@D)
	$(@D)/bin/python -m pip --disable-pip-version-check install --quiet --no-deps --require-hashes -r requirements/test.txt -r requirements/kurrent.txt
	$(@D)/bin/python $(EDITABLE)
	@touch $@

nats: $(VENV)/.run ## install nats-server into .venv, unless a recent enough release is installed
	@$(BIN)/python -c 'from pyesdb.cluster.nats.program import find_program; find_program()' 2>/dev/null \
		|| tools/install-nats.sh $(BIN)

minio: $(VENV)/.made ## install the S3 server for the backup tests into .venv, unless one is installed; needs micromamba
	@test -x $(VENV)/minio/bin/minio || command -v minio >/dev/null \
		|| micromamba create --quiet --yes --prefix $(abspath $(VENV))/minio --override-channels --channel conda-forge minio-server=2025.01.20.14.49.07

s3-servers: $(VENV)/.made ## install SeaweedFS and rclone for further backup tests into .venv; needs micromamba
	@test -x $(VENV)/s3-servers/bin/weed -a -x $(VENV)/s3-servers/bin/rclone \
		|| micromamba create --quiet --yes --prefix $(abspath $(VENV))/s3-servers --override-channels --channel conda-forge seaweedfs=4.18 rclone=1.73.3

# --- commands ---------------------------------------------------------------------------------

demo: $(VENV)/.demo ## run the demo on a whole year of New York flights
	$(BIN)/pyesdb demo --year

demo-cluster: nats $(VENV)/.test $(VENV)/.demo ## run the demo on three nodes, and kill one node
	$(BIN)/pyesdb demo --year --cluster

test: $(VENV)/.test ## run the quick tests; at most 2 minutes on 2 cores
	$(BIN)/python $(filter-out --durations=%,$(TESTS)) --replay=0 --target=sync --kind=default $(QUICK) $(NOT_QUICK:%=--ignore=%)

nodes: $(VENV)/.test nats ## run a few tests on real cluster nodes
	$(BIN)/python $(STAGE) -m 'not stress and not release' $(ON_NODES)
	$(MAKE) contract-cluster CONTRACT=tests/contract/test_idempotence.py

web: $(VENV)/.check $(VENV)/.node ## run a few tests of the console, the HTTP API, KurrentDB's protocol and the booking example
	$(BIN)/python $(TESTS) -q $(ON_WEB)

clients: export OPENAPI_GENERATOR_JAR = $(abspath $(VENV))/generator/openapi_generator_cli/openapi-generator.jar
clients: $(VENV)/.check $(VENV)/.node $(VENV)/.generator ## generate clients for Java, Python and TypeScript, and test them
	command -v javac >/dev/null || tools/install-debian.sh default-jdk-headless
	test -f /usr/share/java/httpmime.jar -a -f /usr/share/java/jakarta-annotation-api.jar \
		|| tools/install-debian.sh libhttpmime-java libjakarta-annotation-api-java
	$(BIN)/python -m pytest -q -m '' --require=web $(patsubst %,tests/process/http/test_%.py,generated_clients typescript)

deploy: MARKS = not stress
deploy: $(VENV)/.check .venv-deploy/.made nats ## validate the files in deploy/, and start servers, nodes and Prometheus from them
	$(BIN)/python $(STAGE) --require=deploy tests/process/deploy

postgres: $(VENV)/.test ## test read models in PostgreSQL
	$(BIN)/python $(TESTS) -q -m 'not stress' -k 'postgres or psycopg' $(PROJECTIONS)

versions: $(VENV)/.test nats ## test compatibility with the programs, clients, servers and files of earlier releases
	$(BIN)/python $(TESTS) -q tests/process/versions

contract-cluster: $(VENV)/.test nats ## run the contract tests on three nodes (ten minutes); CONTRACT=files, SLEEPING=1, SHARING=1
	$(BIN)/python $(TESTS) -q --target=cluster --kind=default -m 'not stress' -k cluster $(SLEEPING:%=--sleeping) $(SHARING:%=--sharing) $(CONTRACT)

stress: $(VENV)/.test $(VENV)/.demo ## run the stress tests; MINUTES=10; SEED=... repeats a failed run
	$(BIN)/python -m pytest -m stress --minutes=$(MINUTES) $(SEED:%=--seed=%) --timeout 0 -s

chaos: $(VENV)/.test nats ## inject faults into three nodes, and change their members; MINUTES=2, NODES=5, FAULTS=members, TENANTS=10, SLEEPING=1, RAFT_GROUP=own|shared; SEED=... repeats a run
	$(BIN)/python -m tests.support.chaos --minutes=$(if $(filter file,$(origin MINUTES)),2,$(MINUTES)) $(SEED:%=--seed=%) $(NODES:%=--nodes=%) $(FAULTS:%=--faults=%) $(TENANTS:%=--tenants=%) $(RAFT_GROUP:%=--raft-group=%) $(SLEEPING:%=--sleeping)

bench: .venv-bench/.made ## benchmark against similar products; fails if a ratio is 20 % worse than the recorded ratio; BENCH=--quick
	.venv-bench/bin/python -m benchmarks $(BENCH)

encryption: .venv-encryption/.made $(VENV)/.check nats ## test encrypted stores, in an environment whose apsw can encrypt
	.venv-encryption/bin/python $(TESTS) --require=encryption -m encryption tests/unit/encryption tests/unit/shipping tests/process/docs tests/process/versions
	.venv-encryption/bin/python $(TESTS) -q $(BOTH_HALVES) tests/unit/golden tests/unit/crash/test_faults.py tests/contract/test_stores.py
	.venv-encryption/bin/python $(TESTS) -q --require=encryption -m 'encryption$(if $(FULL),, and not release)' $(ON_ENCRYPTED_NODES)
	$(MAKE) contract-encrypted CONTRACT=tests/contract/test_idempotence.py
	.venv-encryption/bin/python tests/mutants/run.py --encryption
	$(BIN)/python tools/try_encryption.py

windows: $(WINDOWS_STAGES) ## test a Windows Python under Wine: the README, a killed writer, the contract (an hour); needs micromamba

$(WINDOWS_STAGES): .venv-windows/.wheel
	: | tools/wine-python.sh -m pytest -q -m 'not stress' --replay=0 --kind=default --timeout=600 --durations=25 \
		$(addprefix --target=,$(or $(TARGETS),sync async remote remote-async)) $(or $(FILES),$(FILES_$@)) 2>&1 | cat

lint: $(VENV)/.check ## check lint rules and formatting with ruff
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

format: $(VENV)/.check ## format the code, and apply ruff's automatic fixes
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

types: $(VENV)/.check ## check types with basedpyright, in strict mode for src
	$(BIN)/basedpyright

imports: $(VENV)/.check ## check that each package imports only from lower layers
	$(BIN)/lint-imports --no-cache

surface: $(VENV)/.test ## compare the sync and async public API with tests/support/surface/api.pyi
	$(BIN)/python -m pytest -q tests/repo/surface tests/repo/tidy

generated: $(VENV)/.check $(VENV)/.demo ## check that the generated files are up to date
	$(BIN)/python tools/generated.py --check
	$(BIN)/python tools/make_flights.py --check

mutants: $(VENV)/.check $(VENV)/.node nats minio ## check that each mutant makes its test fail; `make mutants-1` to `mutants-10` run a tenth
	$(BIN)/python tests/mutants/run.py

mutants-changed: $(VENV)/.check $(VENV)/.node nats minio ## run the LATEST=30 mutants that changed last, or all that changed SINCE=commit
	$(BIN)/python tests/mutants/run.py $(if $(SINCE),--since $(SINCE),--latest $(LATEST))

mutants-%: $(VENV)/.check $(VENV)/.node nats minio
	$(BIN)/python tests/mutants/run.py --part $* --jobs 6

docs: $(VENV)/.check $(VENV)/.node nats ## build the docs with warnings as errors and run every example
	$(BIN)/python -m sphinx -W --keep-going -q -b html docs build/docs
	$(BIN)/python $(STAGE) tests/process/docs
	@echo "build/docs/index.html"

coverage: $(VENV)/.check ## measure the branch coverage of the quick tests
	$(BIN)/python -m pytest -n $(JOBS) --dist loadgroup $(QUICK) --cov --cov-report=term --cov-report=html:build/coverage

wheel: $(VENV)/.check ## build the wheel and test it in an empty environment outside the repository
	$(BIN)/python tools/try_wheel.py

# Only the async target runs: it also calls the synchronous code, and depends more on the Python version.
# These environments lack the tools for browsers, so those tests are skipped.
python-3.%: .venv-3.%/.made
	$(<D)/bin/python $(filter-out --require=web,$(TESTS)) -q --target=async --kind=default $(ON_PYTHONS) $(if $(FULL),$(PROJECTIONS))

pythons: $(PYTHONS:%=python-%) ## run the contract tests on the other Python versions; `make python-3.14` runs one version

lowest: .venv-lowest/.made nats ## test with the oldest release of each library that pyproject.toml allows
	.venv-lowest/bin/python -m pip --disable-pip-version-check check
	.venv-lowest/bin/python $(TESTS) -q $(ON_LOWEST)
	.venv-lowest/bin/python $(TESTS) -q $(BOTH_HALVES) tests/contract/test_data_kinds.py tests/contract/test_types.py

lock: $(VENV)/.lock ## regenerate requirements/*.txt; UPGRADE=--upgrade selects newer releases
	UV=$(BIN)/uv UPGRADE=$(UPGRADE) tools/lock.sh

clean: ## remove environments and build output
	rm -rf .venv .venv-bench .venv-deploy .venv-windows .venv-encryption .venv-lowest .venv-pythons .venv-3.* build dist

# --- long checks and their stages --------------------------------------------------------------

# Together with `docs`, these stages run every test file once.
CLUSTER_STAGES = cluster-1 cluster-2 cluster-3 cluster-4
PROCESS_FOLDERS = crash http kurrent console s3 versions
TEST_STAGES = unit contract $(PROCESS_FOLDERS:%=process-%) process-rest soak

FILES_unit      = tests/unit tests/repo
FILES_contract  = tests/contract
FILES_soak      = tests/soak
FILES_cluster-1 = $(wildcard tests/cluster/test_[a-e]*.py)
FILES_cluster-2 = $(wildcard tests/cluster/test_[f-o]*.py)
FILES_cluster-3 = $(wildcard tests/cluster/test_[p-r]*.py)
FILES_cluster-4 = $(wildcard tests/cluster/test_[s-z]*.py)
FILES_windows-1 = tests/process/windows tests/process/testing
FILES_windows-2 = $(wildcard tests/contract/test_[a-c]*.py)
FILES_windows-3 = $(wildcard tests/contract/test_[d-h]*.py)
FILES_windows-4 = $(wildcard tests/contract/test_[i-r]*.py)
FILES_windows-5 = $(wildcard tests/contract/test_[s-z]*.py)
FILES_process-rest = tests/process $(addprefix --ignore=tests/process/,$(PROCESS_FOLDERS) docs $(if $(FULL),deploy))
$(foreach folder,$(PROCESS_FOLDERS),$(eval FILES_process-$(folder) = tests/process/$(folder)))

CHECK_STAGES = lint types imports generated $(TEST_STAGES) docs replicated encryption wheel
# The newest Python's environment lacks the tools for browsers and for the manual.
RELEASE_STAGES = clients deploy seaweedfs lowest $(WINDOWS_STAGES) $(PYTHONS:%=python-%) $(addprefix matrix-,sync async remote remote-async) \
        $(addprefix newest-,unit soak process-crash process-http process-console process-rest)
NEWEST = $(lastword $(PYTHONS))
RUN_STAGES = $(PYTHON) tools/stages.py $(if $(RESUME),--resume) $(STAGES:%=--only=%) build/$@ install

# No test may be skipped because one of these is missing.
ci check release-check: export REQUIRE = nats postgresql history web s3
check release-check: export DEMO = 1
# Two stages run at a time. Stages whose tests often wait for other processes get a third worker.
ci slow check release-check: export JOBS = 2
nodes $(CLUSTER_STAGES) process-kurrent process-rest: JOBS = 3

ci: export MARKS = not stress and not release and not slow
ci: ## what .ci/run runs; at most 15 minutes on 2 cores
	@$(RUN_STAGES) lint types imports unit contract python-$(NEWEST) postgres wheel --waiting nodes versions web

slow: ## run only the stages of `make check` that test with this Python
	@$(RUN_STAGES) $(TEST_STAGES) replicated --waiting $(CLUSTER_STAGES)

check: ## run every kind of test once; at most 40 minutes on 2 cores; RESUME=1 or STAGES="a b" runs a part
	@$(RUN_STAGES) $(CHECK_STAGES) --waiting $(CLUSTER_STAGES) mutants-changed cluster-appends shared-appends

release-check: export FULL = 1
release-check: ## as `make check`, with all mutants, Python versions, oldest libraries, kinds of stores and long waits; takes hours
	@$(RUN_STAGES) $(CHECK_STAGES) $(RELEASE_STAGES) --limit 7200 \
		--waiting $(CLUSTER_STAGES) contract-cluster contract-shared contract-encrypted $(CLUSTER_STAGES:%=newest-%) $(addprefix mutants-,1 2 3 4 5 6 7 8 9 10)

# Everything that several stages use, so that no two stages install it at the same time.
install:
	$(if $(REQUIRE),tools/install-system.sh)
	$(MAKE) -j3 --output-sync=target $(VENV)/.check $(if $(FULL),$(OTHERS) .venv-deploy/.made,.venv-$(NEWEST)/.made) $(VENV)/.node nats
	$(if $(DEMO),$(MAKE) $(VENV)/.demo minio)
	$(if $(FULL),$(MAKE) .venv-windows/.wheel s3-servers)

$(TEST_STAGES) $(CLUSTER_STAGES): $(VENV)/.check $(VENV)/.node nats
	$(BIN)/python $(STAGE) $(FILES_$@)

# Each worker would start its own server.
process-s3 seaweedfs: JOBS = 1
process-s3: minio $(if $(FULL),s3-servers)

seaweedfs: $(VENV)/.test s3-servers ## test buckets against SeaweedFS instead of MinIO; needs micromamba
	$(BIN)/python $(STAGE) --require=s3 --seaweedfs $(patsubst %,tests/process/s3/test_%.py,bucket lost_disk)

replicated: $(VENV)/.test
	$(BIN)/python $(TESTS) -q --replicated --kind=default $(ON_REPLICATED)

cluster-appends:
	$(MAKE) contract-cluster CONTRACT="tests/contract/test_append.py tests/contract/test_idempotence.py tests/contract/test_tracing.py"

shared-appends:
	$(MAKE) contract-shared CONTRACT="tests/contract/test_store_removal.py tests/contract/test_idempotence.py"

contract-shared:
	$(MAKE) contract-cluster SHARING=1

contract-encrypted: .venv-encryption/.made nats
	$(<D)/bin/python $(TESTS) -q --target=cluster --kind=default -m 'not stress' -k cluster --encrypted $(SHARING:%=--sharing) $(CONTRACT)

matrix-%: $(VENV)/.test
	$(BIN)/python $(STAGE) --target=$* $(CONTRACT)

newest-%: .venv-$(NEWEST)/.made nats
	$(<D)/bin/python $(filter-out --require=web,$(TESTS)) -q --target=async --kind=default $(filter-out tests/repo tests/cluster/test_kurrent%,$(FILES_$*))
