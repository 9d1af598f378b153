# How the Makefile builds environments. Each target is a stamp file in its environment.
include requirements/npm.mk

# A lock is complete, so nothing is resolved, and what it leaves out on purpose stays out.
INSTALL = $(BIN)/uv pip install --quiet --python $(@D)/bin/python --no-deps
NPM_INSTALL = npm install --prefix $(@D) --ignore-scripts --no-audit --no-fund --loglevel error \
	--save-exact
VENV_PYTHON = $(PYTHON)
OLDEST_PYTHON = $(or $(call python,3.12),python3.12)
CREATE = $(BIN)/uv venv --quiet --clear --python '$(VENV_PYTHON)' $(@D)
# A raylet exits unless its agents start within 15 s, so their modules are compiled beforehand.
COMPILE_RAY = $(@D)/bin/python -c 'from ray.dashboard import agent, head, http_server_agent, utils; \
	utils.logger.disabled = True; utils.get_all_modules(utils.DashboardAgentModule)'

# Builds .venv-NAME from the lock of the group NAME. AFTER_NAME holds any further commands.
.venv-%/ready: requirements/%.txt pyproject.toml .venv/bin/uv
	$(CREATE)
	$(INSTALL) -r $<
	$(if $(NPM_$*),$(NPM_INSTALL) $(NPM_$*))
	$(AFTER_$*)
	touch $@

# The main environment.

$(sort .venv/bin/uv $(FULL)/bin/uv): %/bin/uv:
	$(PYTHON) -m venv $*
	$*/bin/pip install --quiet --upgrade pip uv

# uv compiles no bytecode. Importing the demo's modules compiles just those, which is much faster
# than --compile-bytecode.
.venv/test: requirements/test.txt pyproject.toml tests/quick_start.py .venv/bin/uv
	$(INSTALL) -r $<
	$(BIN)/python -c 'import quiesce.cli, quiesce.demo.supervisor, uvicorn'
	$(BIN)/python -m tests.quick_start
	touch $@

# pip installs torch, because it finds a local CPU build where there is one.
$(FULL)/demo: requirements/full.txt .venv/test $(FULL)/bin/uv
	$(FULL)/bin/pip install --quiet --no-compile $(TORCH)
	$(INSTALL) -r $<
	$(FULL)/bin/python -c 'import quiesce.cli, quiesce.demo.trainer, quiesce.transfer_queue'
	$(COMPILE_RAY)
	touch $@

# The lowest versions on the oldest Python, and the newest versions. They are resolved again for
# each run, because what is newest changes without pyproject.toml.

.PHONY: .venv-lowest/test .venv-newest/test
.venv-lowest/test: .venv/bin/uv
	$(BIN)/uv venv --quiet --clear --python $(OLDEST_PYTHON) $(@D)
	$(BIN)/uv pip install --quiet --python $(@D) --resolution lowest-direct -e '.[dev,excel]'

# The lowest versions need wheels for Python 3.13 too. They are pinned first: a resolver that is
# asked for wheels would pass over those without one.
.venv-newest/test: .venv/bin/uv
	$(CREATE)
	$(BIN)/uv pip compile --quiet --python-version 3.13 --resolution lowest-direct pyproject.toml \
		--extra dev --extra ray --extra otel -o $(@D)/lowest.txt
	$(BIN)/uv pip install --quiet --python $(@D) --python-version 3.13 --dry-run --only-binary :all: \
		-r $(@D)/lowest.txt
	$(BIN)/uv pip install --quiet --python $(@D) -e '.[dev,excel]'

# Ray has no build for Python 3.15, which is why .python-version says 3.14.
.venv-py315/test: VENV_PYTHON = $(or $(call python,3.15),3.15)
.venv-py315/test: requirements/test.txt pyproject.toml .venv/bin/uv
	$(CREATE)
	$(INSTALL) -r $< uv
	$(@D)/bin/python -m tests.quick_start
	touch $@

# Environments with torch. pip is slow to install it, so they begin as hard links to one base.

# verl needs Python 3.12, and SGLang, which joins vLLM, has no build for 3.14.
WITH_TORCH := bench skyrl trainers trl vllm
ON_OLDEST_PYTHON := .venv-trainers/ready .venv-vllm/ready
$(WITH_TORCH:%=.venv-%/ready): CREATE = rm -rf $(@D) && cp -al $(dir $(filter %/torch.txt,$^)) $(@D)
$(filter-out $(ON_OLDEST_PYTHON),$(WITH_TORCH:%=.venv-%/ready)): .venv-torch/torch.txt
$(ON_OLDEST_PYTHON): .venv-torch-oldest/torch.txt
.venv-torch-oldest/torch.txt: VENV_PYTHON = $(OLDEST_PYTHON)

.venv-torch/torch.txt .venv-torch-oldest/torch.txt:
	$(VENV_PYTHON) -m venv --clear $(@D)
	$(@D)/bin/pip install --quiet $(TORCH)
	$(@D)/bin/pip freeze | grep ^torch== > $@

# Another name for their stamps.
$(WITH_TORCH:%=.venv-%/done): %/done: %/ready
	touch $@

# What single environments need besides.

$(GYM_VENV)/ready: VENV_PYTHON = $(GYM_PYTHON)
# The `ToolEnv` of verifiers 0.1 does not install on Python 3.14.
.venv-agents/ready: VENV_PYTHON = $(OLDEST_PYTHON)

# The checkpoints of inspect_ai need restic, which it would download. The comparison runs without a
# network, and so takes it from conda-forge or from PATH.
# Start-up times are compared, so no contender may be left to compile its modules.
.venv-compare/ready: INSTALL += --compile-bytecode
define AFTER_compare
$(@D)/bin/python -m compileall -q benchmarks fsm participants quiesce storage
if command -v micromamba >/dev/null; then \
	micromamba create --quiet --yes --prefix "$(CURDIR)/$(@D)/restic" -c conda-forge restic=0.18.1 \
	&& ln -s ../restic/bin/restic $(@D)/bin/; fi
endef

AFTER_cluster = $(COMPILE_RAY)
AFTER_trainers = $(COMPILE_RAY)

# Suites that run without a network find SmolLM2 in Hugging Face's cache.
AFTER_model-servers = $(@D)/bin/python -m quiesce.demo.llm_weights
AFTER_trl = $(@D)/bin/python examples/trl/model.py $(@D)/model --small

# vLLM's xgrammar requires triton, which the CPU build of torch does not bring.
define AFTER_vllm
$(INSTALL) 'triton==3.9.0; sys_platform == "linux" and platform_machine == "x86_64"'
$(@D)/bin/python examples/trl/model.py $(@D)/model --small
$(@D)/bin/python tests/model_servers/programs/reasoning_model.py $(@D)/model $(@D)/reasoning-model
endef
.venv-trl/ready .venv-vllm/ready: examples/trl/model.py $(wildcard tests/model_servers/programs/reasoning_*)

.venv-vllm/smollm: .venv-vllm/ready
	HF_HUB_DISABLE_TELEMETRY=1 $(@D)/bin/hf download --quiet HuggingFaceTB/SmolLM2-135M-Instruct \
		--include '*.json' --include '*.safetensors' --include '*.txt'
	touch $@

.venv-vllm/sglang: requirements/sglang.txt .venv-vllm/ready
	$(INSTALL) -r $<
	touch $@

# Sandboxes see this environment read-only, so its bytecode is compiled here.
AFTER_programs = LITELLM_LOCAL_MODEL_COST_MAP=True MSWEA_SILENT_STARTUP=1 MSWEA_GLOBAL_CONFIG_DIR=$(@D) \
	$(@D)/bin/python -c 'import minisweagent.run.mini, minisweagent.models.litellm_model'
.venv-programs/ready: VENV_PYTHON = $(BIN)/python
.venv-docs/ready .venv-programs/ready .venv-stores/ready: requirements/npm.mk

# Claude Code and Codex are also tested on vLLM.
.venv-programs/all: .venv-programs/ready | .venv-vllm/ready
	$(NPM_INSTALL) $(NPM_HARNESSES)
	touch $@

AFTER_terminal = $(AFTER_programs)

.venv-containers/ready .venv-docker/ready: .venv-%/ready: requirements/%.sh
	$< $(@D)
	touch $@

.venv-nfs/ready: requirements/nfs.sh tests/nfs/xstate.c
	$< $(@D)
	$(CC) -O2 -shared -fPIC -o $(@D)/xstate.so tests/nfs/xstate.c
	touch $@

# NeMo Gym 0.7 needs a late release of Python 3.13, which few machines have.
.venv-python/ready:
	micromamba create --quiet --yes --prefix "$(CURDIR)/$(@D)" -c conda-forge 'python>=3.13.14,<3.14'
	touch $@
