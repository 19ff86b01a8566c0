# `make demo` and `make test` need only Python >= 3.14 (with venv), a C compiler and make.
# Everything is installed into .venv. Stamp files there record the finished steps, so a second run skips them.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DELETE_ON_ERROR:
MAKEFLAGS += --no-builtin-rules

# Container images often set this variable. Clear it, or every process that the tests start would recompile the product.
export PYTHONDONTWRITEBYTECODE :=

VENV := .venv
PY := $(VENV)/bin/python
# Recipes expand this after .venv has been made. It respects the affinity and a container's quota.
JOBS ?= $(shell $(PY) -Bc 'import setup; print(setup.usable_processors())' 2>/dev/null || nproc 2>/dev/null || echo 2)
# Many tests wait for processes, timers and disks, so two extra workers are needed to keep the processors busy.
# Each worker takes about 400 MB, so there are at most eight.
TEST_JOBS ?= $(shell echo $$(( $(JOBS) < 6 ? $(JOBS) + 2 : 8 )))
ARTIFACTS ?= artifacts

# Use the first interpreter on PATH that is new enough. Pass PYTHON=... to choose another.
PYTHON ?= $(shell for p in python3 python3.15 python3.14; do \
  if "$$p" -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 14))' >/dev/null 2>&1; then \
    command -v "$$p"; break; fi; done)

EXT_SOURCES := $(wildcard nokv/_ext/*/*.pyx nokv/_ext/*/*.pxd nokv/_ext/*/*.h) setup.py
LINTED := nokv shell bench examples tests scripts setup.py

# Pytest rewrites the assertions of every package that brings a plugin, so it would compile NoKV and Hypothesis a second
# time. It does not do so for plugins that are named.
PLUGINS := xdist asyncio timeout hypothesispytest nokv.local.pytest_plugin tests.precompile
PYTEST := -m pytest --disable-plugin-autoload $(PLUGINS:%=-p %) --costs

.DEFAULT_GOAL := help
.PHONY: help setup build test test-quick test-full test-long build-asan test-asan demo docs lint format package wheel bench clean distclean

help:
	@echo "make demo         fill a directory, promote it to a cluster, replicate it, inject a fault and check the data"
	@echo "make test         run the test suite without the long tests"
	@echo "make test-quick   run the unit tests that start no process"
	@echo "make test-full    run all tests, with more repetitions of the randomized ones"
	@echo "make test-long    run the long tests, and repeat the randomized ones for hours"
	@echo "make test-asan    test the extensions under ASan and UBSan"
	@echo "make lint         run ruff, mypy --strict, pyright, stubtest and the import-layer test"
	@echo "make docs         build the manual as a searchable site in build/docs/site, and fail on a broken link"
	@echo "make package      build a source distribution and a wheel, then install and try them elsewhere"
	@echo "make wheel        build a wheel for this machine in dist/"
	@echo "make build        create .venv with pinned dependencies, and build the extensions in place"
	@echo "make bench        compare NoKV with the installed peers, and write the results to $(ARTIFACTS)/bench.md"
	@echo "make clean        remove build outputs and caches"
	@echo "make distclean    also remove .venv"

# -- the environment --------------------------------------------------------------------------------------------------
$(VENV)/.created:
	@test -n "$(PYTHON)" || { echo "no Python >= 3.14 with venv on PATH: install one, or run" \
	  "make PYTHON=/path/to/python3" >&2; exit 2; }
	@command -v "$${CC:-cc}" >/dev/null 2>&1 || command -v gcc >/dev/null 2>&1 || { \
	  echo "no C compiler on PATH: install one (Debian: apt-get install build-essential)" >&2; exit 2; }
	"$(PYTHON)" -m venv $(VENV)
	touch $@

PIP := $(PY) -m pip --disable-pip-version-check --no-input --quiet

$(VENV)/.runtime: $(VENV)/.created requirements/build.txt requirements/runtime.txt
	@echo "Installing the dependencies into $(VENV)."
	$(PIP) install -r requirements/build.txt -r requirements/runtime.txt
	touch $@

# The peers are optional. If one has no wheel for this machine, the others are installed one by one. plyvel has no wheel
# for any supported Python, and compiles where LevelDB's headers are installed.
PIP_PEERS := $(PIP) install --only-binary :all: --no-binary plyvel
$(VENV)/.test: $(VENV)/.runtime requirements/test.txt requirements/peers.txt
	$(PIP) install -r requirements/test.txt
	@$(PIP_PEERS) -r requirements/peers.txt 2>/dev/null || \
	  grep -v '^#' requirements/peers.txt | while read -r peer; do \
	    $(PIP_PEERS) -c requirements/peers.txt "$$peer" 2>/dev/null || \
	      echo "$${peer%%=*} could not be installed, so its tests will skip."; \
	  done
	touch $@

$(VENV)/.lint: $(VENV)/.test requirements/lint.txt requirements/adapters.txt
	$(PIP) install -r requirements/lint.txt -r requirements/adapters.txt
	touch $@

$(VENV)/.docs: $(VENV)/.runtime requirements/docs.txt
	$(PIP) install -r requirements/docs.txt
	touch $@

$(VENV)/.wheel: $(VENV)/.runtime requirements/wheel.txt
	$(PIP) install -r requirements/wheel.txt
	touch $@

# Peers that have no wheel for this machine are left out of the table.
$(VENV)/.bench: $(VENV)/.test requirements/bench.txt
	$(PIP) install pytest-benchmark -c requirements/bench.txt
	$(PIP) install -r requirements/bench.txt || echo "some peers could not be installed; their columns stay empty" >&2
	touch $@

# -- the product ------------------------------------------------------------------------------------------------------
# The extensions are built in parallel, next to their sources. The editable install then finds them up to date, and
# puts `nokv` and `nokv-shell` into .venv/bin.
$(VENV)/.built: $(VENV)/.runtime $(EXT_SOURCES)
	@echo "Compiling the extensions in two passes, with Cython and then with the C compiler. This takes a few minutes."
	$(PY) -u setup.py --quiet build_ext --inplace --parallel $(JOBS)
	touch $@

# Type checkers and editors cannot follow the import hook of an editable install, so a .pth file names the source too.
$(VENV)/.installed: $(VENV)/.built pyproject.toml
	test -x $(VENV)/bin/nokv -a $(VENV)/.installed -nt pyproject.toml || \
	  $(PIP) install --no-deps --no-build-isolation --editable .
	pwd > "$$($(PY) -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/nokv-source.pth"
	touch $@

setup: $(VENV)/.test $(VENV)/.lint
build: $(VENV)/.installed

# -- what people run --------------------------------------------------------------------------------------------------
test: build $(VENV)/.test
	$(PY) $(PYTEST) -n $(TEST_JOBS) --dist loadfile --no-loadscope-reorder -m "not long" $(PYTEST_ARGS)

QUICK_ENGINE := db delete_range iterator manifest mapping put_many ranges scan transaction ttl typed wal
QUICK_TESTS := $(QUICK_ENGINE:%=tests/unit/engine/test_%.py) \
  $(addprefix tests/unit/,aio compat env testing/histories admin/maintenance cluster/mvcc cluster/raft cluster/raftstore)
test-quick: build $(VENV)/.test
	$(PY) $(PYTEST) -n $(JOBS) --dist loadfile -m "not long and not e2e and not counted" --no-processes $(QUICK_TESTS) $(PYTEST_ARGS)

test-long: build $(VENV)/.test
	NOKV_TEST_COUNTS=t2 $(PY) -m pytest -n $(TEST_JOBS) --dist worksteal -m "long or counted" --timeout 14400 $(PYTEST_ARGS)

test-full: build $(VENV)/.test
	NOKV_TEST_COUNTS=t1 $(PY) -m pytest -n $(TEST_JOBS) --dist loadfile --no-loadscope-reorder --timeout 3600 $(PYTEST_ARGS)

demo: build
	$(PY) -m scripts.demo $(DEMO_ARGS)

docs: build $(VENV)/.docs
	$(PY) -m scripts.dev.build_docs

# The gate runs this at the lowest priority, where it may get no processor for minutes, so its tests have no time limit.
lint: build $(VENV)/.lint
	$(PY) -m ruff check $(LINTED)
	$(PY) -m ruff format --check $(LINTED)
	$(PY) -m mypy
	$(PY) -m pyright --pythonpath $(PY)
	$(PY) scripts/dev/check_manual.py
	$(PY) -m mypy.stubtest --concise --ignore-missing-stub --ignore-disjoint-bases --allowlist scripts/dev/stubtest_allow.txt \
	  --mypy-config-file pyproject.toml --ignore-unused-allowlist $$($(PY) scripts/dev/stubbed.py)
	$(PY) -m pytest --timeout 0 tests/test_layers.py

format: $(VENV)/.lint
	$(PY) -m ruff check --fix $(LINTED)
	$(PY) -m ruff format $(LINTED)

# Package the last commit and try it as a user would, in fresh environments outside this folder.
package: $(VENV)/.created
	$(PY) scripts/dev/check_package.py

# On Linux, auditwheel checks which system libraries the wheel needs, and gives it the matching manylinux or musllinux tag.
# The wheel takes the extensions that `make build` left in build/lib.*. Other files there may since have been deleted.
DIST ?= dist
wheel: build $(VENV)/.wheel
	rm -rf build/wheel
	for folder in build/lib.*; do test ! -d "$$folder" || find "$$folder" -type f ! -name '*.so' -delete; done
	$(PIP) wheel --no-deps --no-build-isolation --wheel-dir build/wheel .
	if [ "$$(uname)" = Linux ]; then \
	  PATH="$(abspath $(VENV))/bin:$$PATH" auditwheel repair --wheel-dir $(DIST) build/wheel/*.whl; \
	else mkdir -p $(DIST); cp build/wheel/*.whl $(DIST)/; fi

# Each part is a module of bench/. Choose some with, for example, `make bench PARTS="engine.real_data cluster.throughput"`.
PARTS ?= $(addprefix engine.,real_data steady space cold_reads hot_paths startup shared cache) \
  $(addprefix records.,dependencies chat ledger indexes declarations) \
  $(addprefix cluster.,throughput rpc watch delay fast_paths counter summaries) gateways.redis_gateway
ARGS_gateways.redis_gateway := peers
bench: build $(VENV)/.bench
	mkdir -p $(ARTIFACTS)
	: > $(ARTIFACTS)/bench.md
	$(foreach part,$(PARTS),$(PY) -m bench.$(part) $(ARGS_$(part)) | tee -a $(ARTIFACTS)/bench.md;)

# Build a copy of the tree with the sanitizers, so that the ordinary build is unchanged. Every process, including the
# tests' subprocesses, is checked for leaks in the engine when it exits (set ASAN_LEAKS=0 where ptrace is forbidden).
# Standard error is not captured, so that reports are visible. ASan does not handle SIGBUS, because the tests cover the
# engine's own handler. Nor does it intercept `__tls_get_addr`: up to GCC 13 it can misjudge the bounds of thread-local
# storage there, and the leak check then crashes.
ASAN_LEAKS ?= 1
# The recorded syncs test decisions that Python code makes, with hundreds of processes.
ASAN_TESTS ?= tests/model tests/crash tests/fuzz $(addprefix tests/unit/,engine cluster/mvcc cluster/raftstore/test_command.py) \
  --ignore=tests/crash/syncs/test_syncs.py --ignore=tests/unit/engine/shared
# These tests run without leak detection, because they fork or load grpc, OpenSSL or LevelDB, which leak. The tests that
# use curl are left out, because they hang when ASan is preloaded.
ASAN_TESTS_BESIDE ?= tests/e2e/redis_gateway $(addprefix tests/unit/,gateways/redis engine/shared compat cluster/raftstore cluster/multiraft rpc)
ASAN_ENV = UBSAN_OPTIONS=print_stacktrace=1 LSAN_OPTIONS="suppressions=$(CURDIR)/scripts/dev/lsan.txt:print_suppressions=0" \
  PYTHONMALLOC=malloc PYTHONPATH="$(CURDIR)/build/asan:$(CURDIR)/build/asan/shell" \
  LD_PRELOAD="$$($${CC:-gcc} -print-file-name=libasan.so) $$($${CC:-gcc} -print-file-name=libubsan.so)"
ASAN_PYTEST = "$(abspath $(PY))" $(PYTEST) -n $(JOBS) --capture=sys -p no:cacheprovider --timeout 900 \
  -m "(not long or long(ci=True) or counted) and not e2e" $(PYTEST_ARGS)
ASAN_COPIED := nokv shell bench tests docs proto README.md LICENSE pyproject.toml setup.py
build-asan: $(VENV)/.test
	rm -rf build/asan && mkdir -p build/asan
	find $(ASAN_COPIED) -name __pycache__ -prune -o ! -type d ! -name '*.so' ! -path 'nokv/_ext/*.c' -print | \
	  tar -cf - -T - | tar -xf - -C build/asan
	cd build/asan && NOKV_DEBUG_EXT=1 NOKV_SANITIZE=1 "$(abspath $(PY))" setup.py --quiet build_ext --inplace --parallel $(JOBS)
	$(PY) -m compileall -q build/asan/nokv   # This would take several times as long under the sanitizers.

test-asan: build-asan
	cd build/asan && ASAN_OPTIONS=handle_sigbus=0:intercept_tls_get_addr=0:detect_leaks=$(ASAN_LEAKS) $(ASAN_ENV) $(ASAN_PYTEST) $(ASAN_TESTS)
	cd build/asan && ASAN_OPTIONS=handle_sigbus=0:detect_leaks=0 $(ASAN_ENV) $(ASAN_PYTEST) $(ASAN_TESTS_BESIDE) -k "not curl"

clean:
	rm -rf build dist $(ARTIFACTS) .pytest_cache .mypy_cache .ruff_cache .hypothesis .benchmarks *.egg-info shell/*.egg-info
	rm -f nokv/_ext/*/*.so nokv/_ext/*/*.c nokv/_ext/*/*.html $(VENV)/.built
	find nokv shell tests bench scripts -name __pycache__ -type d -prune -exec rm -rf {} +

distclean: clean
	rm -rf $(VENV)
