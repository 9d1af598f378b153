# A new checkout needs nothing else: `make look` shows what this is, `make test` checks it.
# `make help` lists the targets. docs/contributing/testing.md has the suites, and what each costs.
# Finds a release of Python, such as 3.12, in pyenv or on PATH.
python = $(or $(lastword $(wildcard $(shell pyenv root 2>/dev/null)/versions/$1.*/bin/python$1)), \
	$(shell command -v python$1))
PYTHON ?= $(or $(call python,$(shell cat .python-version)),python3)
BIN := .venv/bin
ARGS ?=
# The environment that gets Ray, torch and TransferQueue.
FULL := .venv
# Tests start some thousand processes: without it each would compile every module anew.
unexport PYTHONDONTWRITEBYTECODE
# What pip installs as torch, options included: TORCH="torch==2.13.0 --index-url ..." takes another
# build. The demo computes nothing with it, so the smallest build will do.
TORCH ?= torch==2.13.0

# The release of NeMo Gym, 0.4 or 0.7. Its servers have a Python of their own.
GYM ?= 0.4
ifeq ($(GYM),0.4)
GYM_PYTHON ?= $(OLDEST_PYTHON)
GYM_VENV := .venv-nemo
# The released demos were begun on this release.
GYM_DRILLS := tests/released/test_demos.py
else
GYM_PYTHON ?= >=3.13.14,<3.14
GYM_VENV := .venv-nemo-$(GYM)
endif
GYM_BIN := $(GYM_VENV)/bin

# `make test VERSIONS=lowest` or `newest` tests one end of what pyproject.toml allows.
# VERSIONS=py315 tests the locked versions on Python 3.15.
VERSIONS :=
TEST_ENV := .venv$(VERSIONS:%=-%)

# Runs a command in a network namespace that has only loopback. Needs ip.
ON_LOOPBACK = unshare --map-root-user --net sh -c \
	'PATH=$$PATH:/usr/sbin:/sbin ip link set lo up && exec "$$@"' -

# `a $(THEN) b $(END)` runs both commands, and fails if either does. With --only, pytest exits with
# 5 in the commands that do not have that test.
THEN = || $(if $(findstring --only,$(ARGS)),[ $$? = 5 ] ||) failed=1;
END = $(THEN) exit $${failed:-0}

# Every target in this file is phony. `make help` lists those with a ## comment.
.PHONY: $(shell sed -n 's/^\([a-z][a-z0-9 -]*\):.*/\1/p' Makefile)

# The flags rule out a fallback if a package is missing. ARGS can override them.
demo: $(FULL)/demo ## Run the demo with Ray, TransferQueue and a small LLM
	$(FULL)/bin/quiesce demo --policy llm --data-plane transfer_queue $(ARGS)

demo-light: .venv/test ## Run the demo without them, which installs in seconds
	$(BIN)/quiesce demo --policy scripted --data-plane memory $(ARGS)

# The example has no options, so ARGS can only be meant for the demo.
ifdef ARGS
look: demo-light
else
look: .venv/test ## Train a small policy through a Job, kill it twice, and compare with a plain loop
	$(BIN)/python examples/grpo/look.py
endif

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z][a-z0-9 -]*:.*## / { printf "%-24s %s\n", $$1, $$2 }' Makefile

lock: .venv/bin/uv ## Pin the dependency groups in requirements/; ARGS=--upgrade takes new releases
	$(BIN)/python requirements/lock.py $(ARGS)

check: .venv/test ## Check lint, formatting, layers and generated files
	$(BIN)/ruff check . $(THEN) \
	$(BIN)/ruff format --check . $(THEN) \
	$(BIN)/lint-imports --no-cache $(THEN) \
	$(BIN)/python specs/generate.py --check $(END)

types: $(FULL)/demo ## Run mypy, which also reads Ray, torch and TransferQueue
	$(FULL)/bin/mypy

docs: .venv-docs/ready ## Build the site in build/site; any warning fails; needs npm
	PATH="$(CURDIR)/.venv-docs/bin:$$PATH" mkdocs build --strict $(ARGS)

# Programs run in bubblewrap. Power is cut on real file systems, on a disk of FUSE; system calls fail
# under strace. Hosts get their own clocks from faketime, and slow links from vde. Slurm preempts a job.
debian-packages: ## Install the system packages that the suites need; needs root
	apt-get update -qq
	DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends \
		bindfs btrfs-progs bubblewrap e2fsprogs faketime iproute2 libfuse3-3 slurm-client slurmctld \
		slurmd strace vde-switch vde-wirefilter xfsprogs >/dev/null

clean: ## Remove environments, builds and caches
	rm -rf .venv .venv-* build *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis

# Suites. Where all cases take long, each run tries some, and SAMPLE=all tries all of them.

NO_OTHER_SUITE := not slow and not frameworks and not crashes and not install and not programs and not hosts
NO_OTHER_SUITE += and not cluster and not launchers and not terminal and not report

# With worksteal, neighbouring tests run in one worker, and share its fixtures and caches.
test: $(TEST_ENV)/test ## Run the fast tests, which are those in tests/unit; ARGS="-n 0" in one process
	$(TEST_ENV)/bin/pytest -n auto --maxprocesses 4 --dist worksteal --tmpfs \
		-o testpaths=tests/unit -m "$(NO_OTHER_SUITE)" $(ARGS) $(if $(VERSIONS),$(END))

# These tests often wait, so four workers keep two cores busy.
test-integration: $(TEST_ENV)/test ## Run the other folders, which start processes and play whole jobs
	$(TEST_ENV)/bin/pytest -n 4 --dist loadgroup --ignore tests/unit \
		-m "$(NO_OTHER_SUITE)" $(ARGS) $(if $(VERSIONS),$(END))

test-lowest test-newest: test-%: ## Run both with the lowest or the newest versions, not the locked
	$(MAKE) --no-print-directory --keep-going --jobs 1 test test-integration VERSIONS=$*

test-py315: ## Run both, and the installations, on Python 3.15
	$(MAKE) --no-print-directory --keep-going --jobs 1 test test-integration test-install VERSIONS=py315

test-all: export SAMPLE = all
test-all: ## Run every case of every suite except test-vllm, test-latest and test-unlocked, which takes hours
	$(MAKE) --no-print-directory --keep-going test test-integration test-faults test-http-faults test-agents \
		test-environments test-libraries test-verifiers test-report \
		mutants check docs types test-install test-stores test-nemo-gym slow test-trl test-trainers \
		test-model-servers test-routers test-weight-updates test-vllm-release test-hosts test-cluster test-launchers \
		test-vllm-trainer test-nfs test-py315 soak $(THEN) \
	$(MAKE) --no-print-directory --keep-going test-programs test-terminal test-docker HARNESSES=all $(THEN) \
	$(MAKE) --no-print-directory test-nemo-gym GYM=0.7 $(END)

test-security: .venv/test ## Test the rules of SECURITY.md, and print case counts
	$(BIN)/pytest tests/security --counts $(ARGS)

test-install: $(TEST_ENV)/test ## Install into empty environments, and run the README's examples there
	$(TEST_ENV)/bin/pytest -n 2 tests/integration/test_installed*.py $(ARGS) $(if $(VERSIONS),$(END))

test-faults: .venv/test ## Test power cuts, failing disks, killed processes and damaged folders
	$(BIN)/pytest -n 2 --dist loadgroup tests/crashes -m "not slow" --counts $(ARGS)

test-http-faults: .venv/test ## Fail the HTTP calls of a save and a restore in each way
	$(BIN)/python -m tests.http_faults $(ARGS)

SIMULATE_S ?= 180
test-simulation: .venv/test ## Simulate whole jobs with random operations and faults
	$(BIN)/python -m tests.simulation $(or $(ARGS),--seconds $(SIMULATE_S))

test-hosts: .venv/test ## Test a job on network namespaces; needs root
	$(BIN)/pytest -n 2 tests/hosts $(ARGS)

# The guest is slow, so the host compiles the modules.
test-nfs: .venv/test .venv-nfs/ready ## Kill jobs on real NFS, and fill its export; needs root
	$(BIN)/python -m compileall -q fsm participants quiesce storage
	tests/nfs/with-nfs $(BIN)/pytest tests/nfs $(ARGS)

test-cluster: .venv-cluster/ready ## Test a job on Ray nodes with private disks; needs root
	.venv-cluster/bin/pytest tests/cluster_jobs $(ARGS)

# Slurm calls setgroups, which ON_LOOPBACK's user namespace forbids, and resolves no address unless
# the host has one besides 127.0.0.1. The PID namespace ends whatever a failed test leaves behind.
test-launchers: $(FULL)/demo ## Preempt the examples under Slurm and torchrun; needs root
	unshare --net --pid --kill-child --mount-proc sh -c \
		'ip link set lo up && ip address add 127.0.0.2/8 dev lo && "$$@"; exit' - \
		$(FULL)/bin/pytest tests/launchers $(ARGS)

mutants: .venv/test ## Remove each safeguard, and expect its test to fail
	$(BIN)/python -m tests.mutants $(ARGS)

# Tests that start Ray share one worker, because two at once would be slow to start.
slow: $(FULL)/demo ## Test with real Ray, TransferQueue and a model, and run the model checker
	$(FULL)/bin/pytest tests/unit/participants/transfer_queue/test_columns.py $(ARGS) $(THEN) \
	$(FULL)/bin/pytest tests/unit/quiesce/query -k transfer_queues $(ARGS) $(THEN) \
	$(FULL)/bin/pytest -n 2 --dist loadgroup -m slow $(ARGS) $(END)

SOAK_S ?= 7200
soak: .venv/test ## Try new seeds and examples; ARGS=--hypothesis-seed=N repeats the examples
	SAMPLE=$$(date +%s) $(BIN)/python -m tests.simulation --seconds $(SOAK_S) $(THEN) \
	HYPOTHESIS_PROFILE=soak $(BIN)/pytest tests/model --timeout 1800 $(ARGS) $(END)

# --counts fails if a kind of fault was never tried, so no test may be left out.
test-stores: .venv-stores/ready ## Test a job on emulators of S3, GCS and Azure; needs npm
	.venv-stores/bin/pytest tests/stores --counts $(ARGS) --one-in 1

test-agents: .venv-agents/ready ## Test agents and environments of other frameworks
	$(ON_LOOPBACK) .venv-agents/bin/pytest -n auto --maxprocesses 4 --dist loadgroup --loop-table \
		tests/unit/quiesce/replay/test_shapes_of_loops.py tests/unit/quiesce/servers/policy/test_capture.py \
		tests/agents $(ARGS)

test-environments: .venv-environments/ready ## Test the example environments, MCP 2 and ATIF
	$(ON_LOOPBACK) .venv-environments/bin/pytest tests/environments $(ARGS)

test-libraries: .venv-libraries/ready ## Kill agents on other libraries, and compare with plain Python
	$(ON_LOOPBACK) .venv-libraries/bin/pytest tests/libraries $(ARGS)

test-verifiers: .venv-verifiers/ready ## Kill and restore environments of verifiers.v1
	$(ON_LOOPBACK) .venv-verifiers/bin/pytest tests/verifiers_v1 $(ARGS)

test-report: .venv/test ## Open the reports of killed runs and jobs in Chromium, which it installs
	command -v chromium >/dev/null || { apt-get update -qq && DEBIAN_FRONTEND=noninteractive \
		apt-get install -qq --no-install-recommends chromium fonts-dejavu-core >/dev/null; }
	$(ON_LOOPBACK) $(BIN)/pytest tests/report $(ARGS)

# HARNESSES=all adds Codex, Claude Code and OpenCode.
HARNESSES ?=
ALL_HARNESSES_ONLY := tests/programs/test_examples.py tests/programs/test_token_mode.py
test-programs: .venv/test .venv-programs/$(or $(HARNESSES),ready) ## Test coding agents in sandboxes
	HARNESSES=$(HARNESSES) $(ON_LOOPBACK) \
		$(BIN)/pytest tests/programs $(if $(HARNESSES),,$(ALL_HARNESSES_ONLY:%=--ignore %)) $(ARGS)

# Podman needs the real root user. The PID namespace ends whatever a failed test leaves behind.
test-terminal: .venv-terminal/ready .venv-containers/ready ## Kill terminal tasks on Podman and gVisor; needs root
	unshare --net --pid --kill-child --mount-proc sh -c 'ip link set lo up && "$$@"; exit' - \
		.venv-terminal/bin/pytest tests/terminal $(ARGS)

test-docker: .venv-docker/ready ## Run those tests on a Docker Engine that it installs and starts; needs root
	ENGINE=docker $(MAKE) --no-print-directory test-terminal

# The trainer of the drills runs in $(FULL).
test-nemo-gym: $(FULL)/demo ## Test wrapped NeMo Gym servers; SHORT=1 runs one drill, not its own tests
	@if $(BIN)/uv python find --no-python-downloads '$(GYM_PYTHON)' >/dev/null 2>&1; \
	then $(MAKE) --no-print-directory nemo-gym-tests; \
	else echo "skipped: no Python $(GYM_PYTHON) found for NeMo Gym $(GYM); give its path as GYM_PYTHON"; \
		$(if $(findstring --strict-skips,$(ARGS)),exit 1;) fi

test-nemo-gym-newest: $(FULL)/demo ## Run the short form on NeMo Gym 0.7
	$(MAKE) --no-print-directory test-nemo-gym GYM=0.7 SHORT=1

nemo-gym-tests: $(GYM_VENV)/ready
	$(GYM_BIN)/pytest -p no:asyncio -W ignore::DeprecationWarning \
		tests/nemo_gym --ignore tests/nemo_gym/test_drills.py $(ARGS) $(THEN) \
	$(if $(SHORT),,$(GYM_BIN)/python -m tests.nemo_gym.own_tests $(THEN)) \
	QUIESCE_GYM_PYTHON=$(CURDIR)/$(GYM_BIN)/python $(FULL)/bin/pytest -n 2 \
		tests/nemo_gym/test_drills.py $(GYM_DRILLS) -k $(if $(SHORT),blackjack,nemo) $(ARGS) $(END)

survey-nemo-gym: $(GYM_VENV)/ready ## Write docs/parts/nemo-gym-servers.md, in 15 minutes
	$(BIN)/uv pip install --quiet --python $(GYM_BIN)/python -r requirements/survey.txt
	$(GYM_BIN)/python -m tests.nemo_gym.survey

# One thread, because on few cores a small model is many times slower with more.
test-trl: .venv-trl/ready ## Kill and restore trl's GRPO trainer; SHORT=1 omits the run without quiesce
	OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 TRL_EXPERIMENTAL_SILENCE=1 $(ON_LOOPBACK) \
		.venv-trl/bin/python -m tests.trl $(if $(SHORT),--short) $(ARGS)

# SHORT=1 omits one kill, and the runs without quiesce.
TRAINERS ?= tinker tinker_async skyrl verl verl_job
TRAINER_ENV = .venv-$(if $(filter skyrl,$1),skyrl,trainers)
test-trainers: $(foreach t,$(TRAINERS),$(call TRAINER_ENV,$t)/ready) ## Kill and restore tinker-cookbook, SkyRL and verl, without GPUs
	@echo "| Trainer | Killed while | Turns redone | Tokens redone | Seconds to first new turn |"
	@echo "| --- | --- | --- | --- | --- |"
	@$(foreach t,$(TRAINERS), \
		OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 RAY_USAGE_STATS_ENABLED=0 $(ON_LOOPBACK) \
			$(call TRAINER_ENV,$t)/bin/python -m tests.trainers.drill $t \
			$(if $(SHORT),--short) $(ARGS) $(THEN)) true $(END)

test-vllm: .venv/test $(GYM_VENV)/ready .venv-vllm/ready ## Kill and restore a job on a real vLLM (3 GB)
	QUIESCE_MODEL_SERVERS=vllm QUIESCE_GYM_PYTHON=$(CURDIR)/$(GYM_BIN)/python \
		$(BIN)/pytest tests/vllm/test_drill.py $(ARGS)

# It needs no SGLang, but a parallel target must not install that while vLLM runs.
test-weight-updates: .venv/test .venv-vllm/sglang ## Test updates and interrupted replies on real vLLM
	QUIESCE_MODEL_SERVERS=vllm $(ON_LOOPBACK) $(BIN)/pytest tests/vllm/test_weight_updates.py \
		tests/vllm/test_token_mode.py tests/vllm/test_logprobs.py $(ARGS)

test-vllm-trainer: .venv/test .venv-vllm/smollm ## Kill examples/textarena and its vLLM, and check every trained token
	QUIESCE_MODEL_SERVERS=vllm $(ON_LOOPBACK) $(BIN)/pytest -s tests/textarena $(ARGS)

# VLLM=vllm@0.36.0 tests that release instead of the pinned one.
build/vllm/%/ready: tests/vllm/releases.py .venv-vllm/ready | .venv/test
	$(BIN)/python -m tests.vllm.releases $(subst @,==,$*) $(@D)
	touch $@

test-vllm-release: .venv/test .venv-vllm/ready $(VLLM:%=build/vllm/%/ready) ## Test vLLM's parsers over a scripted worker
	QUIESCE_MODEL_SERVERS=vllm $(VLLM:%=QUIESCE_VLLM_RELEASE=$(CURDIR)/build/vllm/%) $(ON_LOOPBACK) \
		$(BIN)/pytest tests/vllm/test_releases.py $(ARGS)

bench-token-mode: .venv/test .venv-vllm/ready ## Measure tokens redone and CPU per token on real vLLM
	$(ON_LOOPBACK) $(BIN)/python -m tests.vllm.token_costs

SERVERS ?= vllm litellm sglang llama.cpp tgi
NEEDS_vllm := .venv-vllm/ready
NEEDS_litellm := .venv-vllm/ready .venv-litellm/ready
NEEDS_sglang := .venv-vllm/sglang
test-model-servers: export SAMPLE ?= all
test-model-servers: .venv-model-servers/ready $(foreach s,$(SERVERS),$(NEEDS_$s)) ## Test real model servers
	QUIESCE_MODEL_SERVERS="$(SERVERS)" .venv-model-servers/bin/pytest tests/model_servers $(ARGS)

WORKERS ?= vllm sglang
test-routers: .venv-model-servers/ready .venv-vllm/sglang ## Test both stock routers; WORKERS=sglang omits vLLM
	QUIESCE_MODEL_SERVERS="$(WORKERS)" $(ON_LOOPBACK) .venv-model-servers/bin/pytest tests/routers $(ARGS)

test-latest: export ON_LOOPBACK := $(ON_LOOPBACK)
test-latest: .venv/test ## Try the newest release of each integration; ARGS="trl verl" picks some
	@$(BIN)/python -m tests.latest $(ARGS)

test-unlocked: export ON_LOOPBACK := $(ON_LOOPBACK)
test-unlocked: .venv/test .venv-torch/torch.txt .venv-torch-oldest/torch.txt ## Install each extra and example without a lock; ARGS="server examples/trl" picks some
	@$(BIN)/python -m tests.unlocked --oldest-python $(OLDEST_PYTHON) $(ARGS)

bench: .venv-bench/ready ## Measure what quiesce costs; ARGS=--record puts the figures into the manual
	$(ON_LOOPBACK) .venv-bench/bin/python -m benchmarks $(ARGS)

compare: .venv-compare/ready ## Compare with plain loops, inspect_ai, gateways, DBOS and LangGraph; see ARGS=--help
	$(ON_LOOPBACK) .venv-compare/bin/python -m benchmarks.comparison $(ARGS)
	$(if $(filter-out --record,$(ARGS)),,$(MAKE) --no-print-directory bench ARGS="--only peers $(ARGS)")

bench-programs: .venv/test ## Measure what programs cost; needs bubblewrap and 6 GB of disk
	$(BIN)/python -m benchmarks.programs $(ARGS)

include requirements/environments.mk
