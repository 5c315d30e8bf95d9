# Everything a person runs is here; `make help-all` lists it. Needs Linux, Python 3.15 and make.
ifneq ($(shell uname -s),Linux)
ifneq ($(filter-out help help-all setup format protos breaking clean,$(MAKECMDGOALS)),)
$(error this needs Linux. Use a virtual machine, or a container: docker run --rm -it -v "$$PWD":/src:ro python:3.15 \
  sh -c 'git config --global safe.directory "*" && git clone /src /primacy && make -C /primacy $(MAKECMDGOALS)')
endif
endif

SHELL := /bin/bash
.DEFAULT_GOAL := help
.PHONY: help help-all audit coverage lint-deploy python3-venv setup lab default-lab stores protos docs site format lint lint-api breaking test test-unit test-full test-versions test-compose test-install test-helm packages demo playground demo-picture console-picture examples pools bench benchmarks charts diagrams simulate transcripts simulate-raft mutants guard-mutants rule-mutants simulator-mutants consensus-mutants mutant-seeds chaos faults soak fuzz search release-check release-data release clean

UV_VERSION := 0.14.1
API_LINTER_VERSION := 2.1.0
NFPM_VERSION := 2.48.0
MATPLOTLIB_VERSION := 3.11.2
ACTIONLINT_VERSION := 1.7.12
ANSIBLE_LINT_VERSION := 27.1.0
TOOLS := .tools
UV := $(TOOLS)/bin/uv
VENV := .venv
PYTHON := $(VENV)/bin/python
BIN := $(VENV)/bin
export UV_PROJECT_ENVIRONMENT := $(VENV)
export UV_PYTHON_DOWNLOADS := never
# Twelve processes start at once in the demo and the tests: let them find compiled modules.
unexport PYTHONDONTWRITEBYTECODE

RUNS ?= 10
MODE ?=
SEEDS ?= 1000
FROM ?= 0
SUITE ?= full
KILLS ?=
MINUTES ?= $(if $(KILLS),60,5)
SEED ?= 1
TESTS ?=
JOBS ?= 2
COMPOSE ?= docker compose
# Tests start hundreds of servers, whose files are synced again and again: in memory they take a third of the time less. What
# is there survives kill -9 as on a disk.
SCRATCH = $(or $(TMPDIR),$(shell test "$$(df -k --output=avail /dev/shm 2>/dev/null | tail -n 1)" -gt 8000000 2>/dev/null \
  && echo /dev/shm || echo /tmp))
# With a fixed seed of hashes, sets have the same order in every run.
PYTEST = PYTHONHASHSEED=0 $(BIN)/pytest --numprocesses $(JOBS) --dist loadfile --no-loadscope-reorder
SUPPORTED_VERSIONS := mysql-5.7 mysql-8.0 mysql-8.4 mysql-9.7 mariadb-10.11 mariadb-11.8
VERSIONS ?= $(SUPPORTED_VERSIONS)

# Each title, and its targets. The text of a target is the comment after its name.
HELP := "Try it: demo playground" "Develop: test test-unit format lint docs" "Look further: simulate bench help-all"
help-all: HELP := "Try it: demo playground examples" \
  "Develop: setup format lint lint-api lint-deploy breaking docs site clean" \
  "Test: test test-unit test-full test-versions test-compose test-install test-helm coverage lab stores" \
  "Search for faults: simulate transcripts faults soak mutants mutant-seeds search" \
  "Search for faults in consensus alone: simulate-raft chaos fuzz" \
  "Measure and draw: bench benchmarks charts diagrams console-picture demo-picture" \
  "Release: protos audit packages release-check release-data release"

help-all: ## List all targets
help help-all:
	@for group in $(HELP); do echo "$${group%%:*}"; for target in $${group#*:}; do \
	  sed -n "s/^$$target:.*## /  $$target\t/p" $(MAKEFILE_LIST); done; echo; done | expand -t 19

setup: $(VENV)/.complete ## Install the locked Python packages into .venv

$(UV):
	@echo "==> installing uv $(UV_VERSION) into $(TOOLS)"
	@python3 -m venv $(TOOLS) >/dev/null 2>&1 || { $(MAKE) --silent python3-venv && python3 -m venv $(TOOLS); }
	@$(TOOLS)/bin/pip install --quiet --disable-pip-version-check uv==$(UV_VERSION)

# Debian's python3 makes virtual environments only with this package.
python3-venv:
	@rm -rf $(TOOLS)
	@test "$$(id -u)" = 0 && command -v apt-get >/dev/null || \
	  { echo "python3 cannot make virtual environments here: install python3-venv (Debian, Ubuntu) first" >&2; exit 1; }
	@echo "==> installing python3-venv"
	@apt-get update -qq && apt-get install -y -qq --no-install-recommends python3-venv >/dev/null

$(VENV)/.complete: $(UV) pyproject.toml uv.lock $(shell find protos clients/python -name '*.proto' -o -name '*.py' -o -name '*.toml')
	@echo "==> installing the locked packages into $(VENV)"
	@$(UV) sync --quiet --locked --compile-bytecode
	@touch $@

stores: setup ## Get etcd, Consul, ZooKeeper, HAProxy, Prometheus, carbon, BIND and Chromium for the tests (kept in .cache)
	@$(PYTHON) -m lab install-stores

protos: setup ## Build the wheel of the Python client, with the stubs of all protos, into dist/
	@$(UV) build --quiet --wheel --out-dir dist clients/python && ls dist/*.whl

lab: setup ## Get the versions of MySQL and MariaDB that tests run on (kept in .cache)
	@$(PYTHON) -m lab install

default-lab: setup
	@$(PYTHON) -m lab install --default

WRITTEN_PAGES = $$($(PYTHON) -m docs.reference.pages)

docs: setup ## Generate the reference pages: settings, commands, API; format the others
	@$(PYTHON) -m docs.reference.generate
	@$(BIN)/mdformat $(WRITTEN_PAGES)

site: $(UV) ## Build the documentation site into build/site; a broken link or anchor fails
	@echo "==> mkdocs"; NO_MKDOCS_2_WARNING=1 $(UV) run --quiet --locked --isolated --only-group site mkdocs build

format: setup ## Format the code
	@$(BIN)/ruff format .
	@$(BIN)/ruff check --fix .

lint: setup breaking ## ruff, mypy --strict, import-linter, raw readings, imported tests, deptry, buf, mdformat
	@echo "==> ruff"; $(BIN)/ruff format --check . && $(BIN)/ruff check .
	@echo "==> mypy"; $(BIN)/mypy
	@echo "==> import-linter"; $(BIN)/lint-imports .importlinter.toml
	@echo "==> raw readings"; $(PYTHON) -m tests.ci.raw_readings
	@echo "==> imported tests"; $(PYTHON) -m tests.ci.imported_tests
	@echo "==> deptry"; $(BIN)/deptry services
	@echo "==> buf lint"; cd protos && ../$(BIN)/buf lint
	@echo "==> mdformat"; $(BIN)/mdformat --check $(WRITTEN_PAGES) || { echo "run: make docs" >&2; exit 1; }

API_LINTER := .cache/api-linter-$(API_LINTER_VERSION)/api-linter
INTERNAL_PROTOS := %/raft.proto %/lease.proto %/journal.proto %/state.proto %/verdict.proto %/node_report.proto %/agent.proto %/process.proto

lint-api: $(API_LINTER) ## Check the public API with Google's api-linter; needs Go
	@cd protos && ../$(API_LINTER) --config api-linter.yaml --output-format github --set-exit-status \
	  $(filter-out $(INTERNAL_PROTOS),$(patsubst protos/%,%,$(wildcard protos/primacy/*/v1/*.proto)))

# Builds the Go program $(2) of the module $(1) in the target's directory, which becomes a module of its own: `go install`
# also needs the list of all versions, which not every proxy serves.
define go-build
@echo "==> building $(1)"
@mkdir -p $(@D) && cd $(@D) && echo 'module tools' > go.mod && go mod edit -require $(1) && go build -mod=mod $(2)
endef

$(API_LINTER):
	$(call go-build,github.com/googleapis/api-linter/v2@v$(API_LINTER_VERSION),github.com/googleapis/api-linter/v2/cmd/api-linter)

lint-deploy: setup ## Check the GitHub workflows with actionlint, and the Ansible role with ansible-lint
	@echo "==> actionlint"; "$$($(PYTHON) -c 'import lab.conda as conda; print(conda.find_program("actionlint", "actionlint=$(ACTIONLINT_VERSION)"))')"
	@echo "==> ansible-lint"; cd deploy/ansible && ../../$(UV) tool run --quiet ansible-lint@$(ANSIBLE_LINT_VERSION) --offline --strict --profile production

# Without --strict, pip-audit skips each package that it cannot look up, and reports success.
audit: $(UV) ## Look up known vulnerabilities of the locked packages; needs the internet
	@mkdir -p build && $(UV) export --quiet --locked --no-dev --no-emit-local --output-file build/requirements.txt
	@$(UV) tool run --quiet pip-audit --strict --disable-pip --requirement build/requirements.txt

CONTRACTS := tests/testdata/contracts

breaking: setup ## Refuse changes of the protos that break the clients of a release
	@$(if $(wildcard $(CONTRACTS)/*.binpb.gz),,echo "==> buf breaking: $(CONTRACTS) has nothing to compare with")
	@for release in $(wildcard $(CONTRACTS)/*.binpb.gz); do echo "==> buf breaking, against $$(basename $$release .binpb.gz)"; \
	  $(BIN)/buf breaking protos --against $$release || exit; done

test: setup default-lab ## Unit tests, and failovers on MySQL and MariaDB; or all tests in TESTS=path [JOBS=2]
	@TMPDIR=$(SCRATCH) $(PYTEST) --durations 10 $(or $(TESTS),-m quick)

test-unit: setup ## Unit tests only; installs no server
	@TMPDIR=$(SCRATCH) $(PYTEST) tests/unit

coverage: setup ## Show which lines of the services the unit tests run; details in build/coverage [TESTS=path]
	@mkdir -p build && TMPDIR=$(SCRATCH) COVERAGE_FILE=build/.coverage PYTHONHASHSEED=0 $(UV) run --quiet --no-sync --with pytest-cov \
	  python -m pytest --quiet --numprocesses $(JOBS) --cov services --cov-report term:skip-covered --cov-report html:build/coverage $(or $(TESTS),tests/unit)

test-full: setup lab stores ## All tests that `make test` leaves out
	@TMPDIR=$(SCRATCH) $(PYTEST) --durations 10 -m "not quick" $(TESTS)

test-versions: setup lab stores ## Run the tests on real servers on each supported version: make test-versions [VERSIONS="mysql-8.0 mariadb-11.8"] [TESTS=path]
	@failed=; for version in $(VERSIONS); do \
	  flavor=$${version%%-*}; choice=PRIMACY_LAB_$$(echo $$flavor | tr a-z A-Z)=$${version#*-}; \
	  echo "==> $$choice pytest -m $$flavor $(TESTS)"; \
	  env $$choice TMPDIR=$(SCRATCH) $(PYTEST) -m $$flavor $(TESTS) || failed="$$failed $$version"; \
	done; test -z "$$failed" || { echo "failed on:$$failed" >&2; exit 1; }

test-compose: setup ## Run the staging tutorial, and the example project on MySQL 8.0 and MariaDB; needs Docker [COMPOSE="docker compose"]
	@$(PYTHON) -m tests.staging $(COMPOSE)
	@$(PYTHON) -m tests.staging_included $(COMPOSE)

playground: setup default-lab ## Run servers, three nodes, an application and the web console until Ctrl-C; break what you like
	@$(PYTHON) -m demo.playground

demo: setup default-lab ## Kill a primary and watch the suite promote a replica
	@$(PYTHON) -m demo

console-picture: setup default-lab ## Draw the console of the playground after a failover into docs/console.png
	@$(PYTHON) -m docs.console_picture

demo-picture: setup default-lab ## Draw the demo into docs/demo.svg
	@$(PYTHON) -m demo --svg docs/demo.svg

examples: LANGUAGES ?= go java typescript python
examples: setup default-lab ## Build the programs in examples/ and run them through a failover [LANGUAGES=go]
	@set -e; for language in $(LANGUAGES); do echo "==> building examples/$$language"; (cd examples/$$language; case $$language in \
	  go) ../../$(BIN)/buf generate && go build ./gen/... && go build -o build/follow . ;; \
	  java) mvn --batch-mode --quiet package ;; \
	  typescript) npm ci --silent && ../../$(BIN)/buf generate && npx tsc ;; \
	esac); done
	@TMPDIR=$(SCRATCH) $(PYTHON) -m tests.examples $(LANGUAGES)

pools: setup default-lab ## Run the Go connector, and HikariCP behind HAProxy, through switchovers; needs Go, Java and Maven
	@cd clients/go && ./generate.sh ../../$(BIN)/buf && go vet ./... && go test . && go build -o build/write ./cmd/write
	@cd examples/hikari && mvn --batch-mode --quiet dependency:copy-dependencies -DoutputDirectory=build
	@TMPDIR=$(SCRATCH) $(PYTHON) -m tests.examples.pools

bench: setup default-lab ## Measure: make bench NAME=failover [RUNS=10]; without NAME, it lists the benchmarks and their options
	@test -n "$(NAME)" || { printf '%s\n' "NAME=failover|alternatives|commits|node|compose|tls|idle|consensus|analysis|probe|gtid|fleet|fleet_file|routing|console|reads|availability|sites|planned|heal|verify" \
	  "[RUNS=10] [PROFILE=small|stock|busy|large|backlog] [DURABILITY=strict] [AGENT=1] [BEFORE=commit]" \
	  "[MODE=kill|stop|leader|vanish|switchover|positions|haproxy|client|telemetry|forwarder|upstream|start|stock]" \
	  "[INSTANCES=1000,3000] [BUSY=1] [CORES=0.5] [SWITCHOVERS=1600] [RTT_MS=20] [TIMEOUT_S=2] [SEED=1] [CELLS=pattern]" >&2; exit 2; }
	@RUNS=$(RUNS) PROFILE=$(PROFILE) MODE=$(MODE) INSTANCES=$(INSTANCES) $(PYTHON) -m $(if $(BEFORE),benchmarks.checkouts $(NAME),benchmarks.$(NAME))

benchmarks: RUNS = 3
benchmarks: setup default-lab ## Measure on an idle machine, as root, and write docs/concepts/benchmarks.md [RUNS=3] [FULL=1] [SECTIONS=alternatives,commits,outages,node,idle,fleet,availability,reads]
	@TMPDIR=$(SCRATCH) RUNS=$(RUNS) $(PYTHON) -m benchmarks.publish
	@$(MAKE) --silent charts

charts: setup ## Draw the charts of the benchmarks page into docs/pictures
	@$(UV) run --quiet --no-sync --with matplotlib==$(MATPLOTLIB_VERSION) python -m docs.pictures.charts

diagrams: ## Draw docs/pictures/*.d2 as SVG; needs D2 (https://d2lang.com)
	@for source in docs/pictures/*.d2; do d2 --pad 16 --scale 0.8 $$source && chmod 644 $${source%.d2}.svg || exit; done

simulate: setup ## Simulate the whole suite with faults: make simulate SEEDS=100 [FROM=0] [DAY=ordinary|rare] [FAMILY=name] [JOBS=2] [REPORTS=dir], or REPLAY=seed [VERBOSE=1], or COMPARE=commit
ifdef COMPARE
	@$(PYTHON) -m tests.simulation.compare --commit $(COMPARE) --seeds $(SEEDS) --from $(FROM) --jobs $(JOBS) --name "$(NAME)"
else
	@$(PYTHON) -m tests.simulation $(if $(DAY),--day $(DAY)) $(if $(FAMILY),--family $(FAMILY)) $(if $(REPLAY),--replay $(REPLAY) $(if $(VERBOSE),--verbose),--seeds $(SEEDS) --from $(FROM) --jobs $(JOBS) $(if $(REPORTS),--reports $(REPORTS)))
endif

transcripts: setup ## Rewrite the expected output of the simulator's transcripts [NAME=part], or write one for a seed: FROM_SEED=74 NAME=name
	@$(PYTHON) -m tests.simulation.rewrite --jobs $(JOBS) --name "$(NAME)" $(if $(FROM_SEED),--seed $(FROM_SEED)) $(if $(DAY),--day $(DAY))

simulate-raft: SECONDS ?= 8
simulate-raft: setup ## Simulate whole Raft groups: make simulate-raft SEEDS=1000 [FROM=0] [SECONDS=8] [SUITE=full|bare|drift]
	@$(PYTHON) -m tests.consensus.raft_simulation --seeds $(SEEDS) --from $(FROM) --seconds $(SECONDS) --suite $(SUITE)

mutants: guard-mutants rule-mutants simulator-mutants consensus-mutants ## Break recovery's guards, its decision and the rules of consensus, and plant faults for the simulator; each must be detected

guard-mutants: setup
	@$(PYTHON) -m tests.simulation.guard_mutants

rule-mutants: setup
	@$(PYTHON) -m tests.simulation.rule_mutants

simulator-mutants: setup
	@$(PYTHON) -m tests.simulation.mutants --jobs $(JOBS)

consensus-mutants: setup
	@$(PYTHON) -m tests.consensus.raft_simulation.mutants

mutant-seeds: setup ## Record new seeds for the faults that are planted for the simulator, after a change of the product or of the draws
	@$(PYTHON) -m tests.simulation.mutants --jobs $(JOBS) --record

chaos: setup ## Kill, stop and cut off real members under load: make chaos MINUTES=5 [SEED=1], or until KILLS=500
	@$(PYTHON) -m tests.consensus.chaos --minutes $(MINUTES) $(if $(KILLS),--kills $(KILLS)) --seed $(SEED)

faults: MINUTES = 30
faults: SEED = 0
faults: setup default-lab ## Random faults in three sites, as root: make faults MINUTES=30 [SEED=0] [ROUNDS=300] [JOBS=2] [AGENT=0], or REPLAY=117
	@TMPDIR=$(SCRATCH) $(PYTHON) -m tests.faults --minutes $(MINUTES) --seed $(SEED) --jobs $(JOBS) $(if $(ROUNDS),--rounds $(ROUNDS)) \
	  $(if $(REPLAY),--replay $(REPLAY)) $(if $(AGENT),--agents $(AGENT))

soak: MINUTES = 60
soak: CLUSTERS = mysql-three mariadb-pair
soak: setup default-lab ## Check clusters under faults for linearizability, and print the services' memory; as root, needs Go [MINUTES=60] [CLUSTERS="mysql-pair mariadb-three"] [SEED=1] [AGENT=0], or REPLAY=17
	@TMPDIR=$(SCRATCH) $(PYTHON) -m tests.faults --soak $(CLUSTERS) --minutes $(MINUTES) --seed $(SEED) \
	  $(if $(REPLAY),--replay $(REPLAY)) $(if $(AGENT),--agents $(AGENT))

fuzz: MINUTES = 10
fuzz: setup ## Attack a group's ports: make fuzz MINUTES=10
	@$(PYTHON) -m tests.consensus.fuzz --minutes $(MINUTES)

search: MINUTES = 10
search: setup ## Run the property tests on new random examples until one fails: make search MINUTES=10 [TESTS=path]
	@while (( SECONDS < $(MINUTES) * 60 )); do \
	  TMPDIR=$(SCRATCH) $(PYTEST) --quiet --exitfirst -m hypothesis --hypothesis-profile search $(TESTS) || exit; \
	done

NFPM := .cache/nfpm-$(NFPM_VERSION)/nfpm

$(NFPM):
	$(call go-build,github.com/goreleaser/nfpm/v2@v$(NFPM_VERSION),github.com/goreleaser/nfpm/v2/cmd/nfpm)

packages: ARCH = amd64 arm64
packages: setup $(NFPM) ## Build the .deb, the .rpm, the wheels, their SBOM and checksums into dist/, and with Docker the image; needs Go [ARCH=amd64|arm64] [PYTHON_IMAGE=name]
	@$(PYTHON) -m deploy.packages dist --nfpm $(NFPM) --architectures $(ARCH) && $(PYTHON) -m deploy.release_files dist && ls -sh1 dist
	@if docker info >/dev/null 2>&1; then image=primacy:$$($(UV) version --short --frozen); echo "==> building $$image"; \
	  docker build --quiet --build-arg PYTHON_IMAGE --tag $$image .; \
	else echo "no image was built: no Docker engine is running"; fi

# Two releases of the same files; they are built again only after a change of what they contain.
build/test-install/.complete: $(VENV)/.complete $(NFPM) $(shell find services deploy docs -type f -not -name '*.pyc')
	@rm -rf $(@D)
	@$(PYTHON) -m deploy.packages $(@D) --nfpm $(NFPM) --architectures amd64 --formats deb --releases 1 2 --compression none
	@touch $@

test-install: default-lab build/test-install/.complete ## Follow the installation page for a MariaDB pair and for three MySQL servers; cut the power, upgrade and remove; run the Ansible role; as root
	@$(PYTHON) -m tests.install.mariadb build/test-install/*.deb
	@$(PYTHON) -m tests.install build/test-install/*.deb
	@$(PYTHON) -m tests.install.ansible build/test-install/*.deb

test-helm: setup default-lab ## Run the Helm chart under kubelets through a rolling update and a failover; as root, needs Docker [PYTHON_IMAGE=name]
	@$(PYTHON) -m tests.install.helm

# Fails unless the changelog has an open section for the version $(1): the data of a published release never changes.
require-unreleased = grep -qxF "\#\# $(1) (unreleased)" CHANGELOG.md || { echo "CHANGELOG.md has no section '$(1) (unreleased)'" >&2; exit 1; }

RELEASE_RECORD = .ci/release/$(VERSION).jsonl
RELEASE_CHECK = $(PYTHON) -m tests.ci.release $(RELEASE_RECORD) --versions $(SUPPORTED_VERSIONS) \
  --targets lint lint-api lint-deploy site test test-full mutants examples pools test-install test-compose test-helm soak

release-check: setup ## Run all that a release needs and has not passed yet: make release-check VERSION=1.0.0 [STAGES="test-helm mysql-8.0"]
	@$(call require-unreleased,$(VERSION))
	@$(RELEASE_CHECK) $(if $(STAGES),--only $(STAGES))

release-data: override VERSION = $(shell $(UV) version --short --frozen)
release-data: setup default-lab ## Keep the stores and the protos of this version as test data for later versions; `make release` does that
	@$(call require-unreleased,$(VERSION))
	@TMPDIR=$(SCRATCH) $(PYTHON) -m tests.support.release_stores
	@mkdir -p $(CONTRACTS) && $(BIN)/buf build protos --exclude-source-info --output $(CONTRACTS)/$(VERSION).binpb.gz
	@echo "wrote $(CONTRACTS)/$(VERSION).binpb.gz"

release: setup breaking ## Make a release after release-check: make release VERSION=1.0.0 (test data, changelog, commit, tag, packages in dist/)
	@[[ "$(VERSION)" =~ ^[0-9]+\.[0-9]+\.[0-9]+$$ ]] || { echo "VERSION=1.2.3" >&2; exit 2; }
	@test -z "$$(git status --porcelain)" || { echo "commit your changes first" >&2; exit 1; }
	@$(call require-unreleased,$(VERSION))
	@mkdir -p build && $(RELEASE_CHECK) --only > build/release-check.txt || { cat build/release-check.txt; \
	  echo "this commit has not passed all checks: run make release-check VERSION=$(VERSION)" >&2; exit 1; }
	@$(UV) version --quiet --frozen $(VERSION) && $(UV) version --quiet --frozen --project clients/python $(VERSION) && $(UV) lock --quiet
	@sed -i "s/^version: .*/version: $(VERSION)/" deploy/helm/Chart.yaml
	@$(MAKE) --no-print-directory release-data
	@sed -i "s/^## $(VERSION) (unreleased)$$/## $(VERSION) ($$(date -u +%F))/" CHANGELOG.md
	@git rm --quiet $(RELEASE_RECORD) && git add --all && git commit --quiet --message "Release $(VERSION)"
	@git tag --annotate "v$(VERSION)" --message "primacy $(VERSION)" --message "$$(cat build/release-check.txt)"
	@git rev-parse HEAD > tests/testdata/stores/$(VERSION)/commit
	@git add --all && git commit --quiet --message "Record the commit of $(VERSION) for the upgrade test"
	@rm -rf dist && $(MAKE) --silent packages
	@echo "tagged v$(VERSION); the packages are in dist/. Then: git push --follow-tags"

clean: ## Remove what was made here; .cache keeps the downloaded servers
	rm -rf $(VENV) $(TOOLS) build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
