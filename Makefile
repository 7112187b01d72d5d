# Use make for every task: build, run, lint, test, bench. See README.md.

BIN  := $(CURDIR)/.build/bin
GO   ?= go

# SQLite is C, so cgo is needed.
export CGO_ENABLED := 1

# Debugging information costs an eighth of the time for compiling and linking. A debugger builds its own binary, and a release has none.
# Without -trimpath, Go compiles all of Keelson again for each checkout.
export GOFLAGS := -trimpath -gcflags=all=-dwarf=false $(shell $(GO) env GOFLAGS 2>/dev/null)

# The build tags of the server and its tests. CONTRIBUTING.md explains them.
TAGS := $(shell cat cmd/keelson/build-tags)

GO_WANTED := $(shell sed -n 's/^go //p' go.mod)

.DEFAULT_GOAL := help

TIERS  := test test-ci test-all
DAILY  := run build lint sim fuzz mutants kube kube-down bench docs package release vulncheck image clean
SUITES := $(shell grep -oE '^test-[a-z0-9-]+' .ci/suites)

# The targets that have a description.
TARGETS = $(shell sed -nE 's/^([a-z][a-z0-9-]*):.*\#\# .*/\1/p' $(MAKEFILE_LIST))

describe = for target in $(1); do awk -F ':.*\#\# ' -v t=$$target '$$1 == t { printf "  make %-20s %s\n", t, $$2 }' $(MAKEFILE_LIST); done

.PHONY: help help-all
help:
	@echo "The three tiers of tests:"
	@$(call describe,$(TIERS))
	@echo; echo "Before you send a change:"
	@$(call describe,test-changed)
	@echo; echo "Other tasks:"
	@$(call describe,$(DAILY) help-all)
help-all: help ## Also describe each suite, and the targets that build and install tools.
	@echo; echo "Suites (make test-all LIST=1 shows their costs, and when CI runs them):"
	@$(call describe,$(sort $(SUITES)))
	@echo; echo "Tools:"
	@$(call describe,$(filter-out $(TIERS) test-changed $(DAILY) help-all $(SUITES),$(TARGETS)))

.PHONY: tools
tools: ## Check that a Go toolchain and a C compiler are installed.
	@command -v $(GO) >/dev/null || { echo "Go is missing: install Go $(GO_WANTED) or later, from https://go.dev/dl/" >&2; exit 1; }
	@$(GO) version >/dev/null 2>&1 && $(GO) list -m >/dev/null || { echo "Go $(GO_WANTED) or later is needed, this is: $$(GOTOOLCHAIN=local $(GO) env GOVERSION); get one from https://go.dev/dl/, or allow Go to fetch it (go env -u GOTOOLCHAIN)" >&2; exit 1; }
	@cc=$$($(GO) env CC); command -v $${cc%% *} >/dev/null || { echo "A C compiler ($$cc) is missing, and SQLite is C: install gcc and the C library's headers (Debian and Ubuntu: apt-get install gcc libc6-dev; Fedora: dnf install gcc; Alpine: apk add gcc musl-dev), or set CC" >&2; exit 1; }

.PHONY: build
build: tools ## Build keelson into .build/bin.
	$(GO) build -tags $(TAGS) -o $(BIN)/keelson ./cmd/keelson

.PHONY: keelson-kube
keelson-kube: ## Build keelson-kube into .build/bin. It decodes Kubernetes objects for keelson history.
	cd cmd/keelson-kube && $(GO) build -ldflags '-s -w' -o $(BIN)/keelson-kube .

PORT := 2379

.PHONY: run
run: build ## Serve etcd's API on 127.0.0.1:2379 over SQLite under ./default.etcd. PORT=3379 changes the port.
	@$(BIN)/keelson --data-dir=default.etcd --log-format=console --log-level=warn \
		--listen-client-urls=http://127.0.0.1:$(PORT) --advertise-client-urls=http://127.0.0.1:$(PORT)

.PHONY: lint
lint: tools linters ## Check the main module: formats, vet, staticcheck, deadcode and our own rules.
	STATICCHECK=$(BIN)/staticcheck DEADCODE=$(BIN)/deadcode GO=$(GO) test/tools/lint .

.PHONY: lint-all
lint-all: tools linters ## Lint every module, including the test modules.
	STATICCHECK=$(BIN)/staticcheck DEADCODE=$(BIN)/deadcode GO=$(GO) test/tools/lint

# The generators for the .proto files, whose output is checked in. protoc comes from the system.
PROTOC_GEN_GO      := google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
PROTOC_GEN_GO_GRPC := google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2

.PHONY: proto
proto: tools ## Regenerate the code of the .proto files. Needs protoc (Debian and Ubuntu: apt-get install protobuf-compiler).
	@command -v protoc >/dev/null || { echo "protoc is missing: install it (Debian and Ubuntu: apt-get install protobuf-compiler)" >&2; exit 1; }
	GOBIN=$(BIN) $(GO) install $(PROTOC_GEN_GO)
	GOBIN=$(BIN) $(GO) install $(PROTOC_GEN_GO_GRPC)
	for dir in server/peer/peerpb server/history/historypb internal/protocol/*pb; do \
		PATH=$(BIN):$$PATH protoc -I $$dir -I internal/protocol/usagepb -I $$($(GO) list -m -f '{{.Dir}}' go.etcd.io/raft/v3)/raftpb \
			--go_out=$$dir --go_opt=paths=source_relative --go-grpc_out=$$dir --go-grpc_opt=paths=source_relative $$dir/*.proto || exit; \
	done

.PHONY: docs
docs: tools ## Regenerate the manual's tables of commands, conditions and metrics.
	$(GO) test -tags $(TAGS) -count=1 -run '^TestCommandsPage$$' ./cmd/cli -write
	$(GO) test -tags $(TAGS) -count=1 -run '^TestManualHasEachCondition$$' ./server/condition -write
	$(GO) test -tags $(TAGS) -count=1 -run '^TestMetricsPage$$' ./test/architecture -write

ARCHES ?= amd64 arm64 armv7 riscv64
IMAGE  ?= keelson/etcd:latest

# -vet=off: make lint runs vet. The vet of go test would analyze all dependencies once more.
# -count=1 turns the cache of go test off. It is for tests that run prebuilt programs, whose changes the cache can miss.
# The modules that compile Kubernetes or etcd's server use UNTAGGED_FLAGS. They then share compiled packages with those programs.
TIMEOUT       ?= 20m
CACHED_FLAGS   = -tags $(TAGS) -vet=off -timeout $(TIMEOUT)
TEST_FLAGS     = -count=1 $(CACHED_FLAGS)
UNTAGGED_FLAGS = -count=1 -vet=off -timeout $(TIMEOUT)

# The tests of the product packages wait about as long as they compute. So twice as many run at once as there are cores.
JOBS    := $(shell echo $$((2 * $$(nproc))))
OVERLAP  = -p $(JOBS) -parallel $(JOBS)

# Where the tests keep their temporary files.
test sim mutants $(SUITES): export TMPDIR = $(shell test/tools/tmpdir)

# go test starts the packages in the order of its arguments. These take longest, so they come first.
SLOWEST := ./drivers/postgres ./cmd/cli ./internal/cluster ./drivers/raft

# The compiler, the linker and the tests all have small heaps. Collecting them less often saves a third of the CPU time.
test test-race-engine test-race-cluster test-race-slow test-race-servers mutants: export GOGC ?= 400

# Package internal/testing/slow reads TEST_QUICK.
test: export TEST_QUICK = $(if $(filter-out 0,$(SLOW)),,1)

.PHONY: test
test: build postgres ## Test every product package, two seeds of the simulator, etcd's recorded answers, and the stores of all releases. Under seven minutes on two cores, after the build. SLOW=1 adds the slow tests.
	@$(MAKE) --no-print-directory -j 2 product-tests corpus-test sim-test releases-test
	@[ -z "$$TEST_QUICK" ] || echo "The slow tests were left out. make test SLOW=1 runs them too, as CI does."

# make test runs the first of the simulator's fixed seeds, and test-sim runs the rest.
FIRST_SEEDS := 2

.PHONY: product-tests corpus-test sim-test releases-test
product-tests:
	product=$$(GO=$(GO) test/tools/packages all) && $(GO) test -short $(CACHED_FLAGS) $(OVERLAP) $(SLOWEST) $$product ./test/architecture
corpus-test:
	$(GO) test $(TEST_FLAGS) -run '^TestCorpus$$' ./test/conformance
releases-test:
	$(GO) test $(TEST_FLAGS) $(OVERLAP) ./test/releases
sim-test:
	$(GO) test -short $(TEST_FLAGS) -v ./test/sim -seeds $(FIRST_SEEDS) -workers 1

.PHONY: test-ci test-all test-changed
test-ci: ## Run what CI runs for this commit. Nearly an hour on two cores, as root.
	@.ci/run
test-all: ## Run lint-all and every suite, with a new seed. Takes hours, and needs root. LIST=1 only lists them.
	@.ci/local all
test-changed: ## Run the suites that your change touches. LIST=1 only lists them. BASE=HEAD~3 says where the change starts.
	@.ci/local changed

TIME := 10m

.PHONY: sim
sim: tools ## Look for rare faults with new seeds of the simulator, on all cores, as in TIME=30m. SEED=7 repeats one. SIM takes flags, as in SIM="-with resize".
	$(GO) test -tags $(TAGS) -count=1 -vet=off -timeout 0 -v -run '^TestSim$$' ./test/sim $(if $(SEED),-seed "$(SEED)",-time "$(TIME)") $(SIM)

.PHONY: fuzz
fuzz: tools ## Look for new faults in our parsers. TIME is shared by all fuzzers, as in TIME=30m. After a change of a parser, select its package, as in FUZZ=archive.
	GO=$(GO) test/tools/fuzz "$(TIME)" "$(FUZZ)"

# The packages that decide.
MUTATED := ./sqllog/mvcc ./internal/kube ./sqllog/lessor ./watch ./compact ./internal/lineage ./internal/backup/standing ./server/start \
	./internal/cluster/oldcopy ./server/selfmanage ./internal/cluster/trust ./internal/kine/statefile

.PHONY: mutants
mutants: tools ## Change conditions, boundaries and returned errors in the code that decides, and count the changes that its tests notice. MUTANTS takes flags, as in MUTANTS="-seed 2".
	GO=$(GO) $(GO) run ./test/mutants -tags $(TAGS) $(MUTANTS) $(MUTATED)

.PHONY: bench
bench: build peers postgres kube-components ## Benchmark keelson against etcd and kine. About 145 minutes. BENCH takes flags, as in BENCH="-table sqlite -rounds 1".
	cd test/bench && $(GO) build -tags $(TAGS) -o $(BIN)/bench .
	cd test/kube && $(GO) build -o $(BIN)/ ./cmd/kube-bench ./cmd/envtest-bench ./cmd/flash-bench ./cmd/apiserver-bench
	$(BUILD_CACHER_BENCH)
	$(BIN)/bench -root $(CURDIR) $(BENCH)

.PHONY: kube
kube: build $(BIN)/kube-apiserver $(BIN)/kubectl ## Start keelson and a kube-apiserver on it, and leave them running.
	@cd test/kube && $(GO) run ./cmd/kube up

.PHONY: kube-down
kube-down: ## Stop the processes that `make kube` started.
	@cd test/kube && $(GO) run ./cmd/kube down

.PHONY: kube-idle
kube-idle: build peers $(BIN)/kube-apiserver ## Measure the resident and anonymous memory of etcd and keelson under an idle kube-apiserver, and their binaries' size.
	cd test/kube && $(GO) run ./cmd/kube-idle etcd keelson

.PHONY: package
package: tools nfpm ## Build only the .deb and the .rpm for this machine's architecture, into .build/package.
	$(if $(filter command line,$(origin ARCHES)),$(error make package takes no ARCHES: use make release for another architecture))
	GO=$(GO) deploy/tools/release --package

.PHONY: release
release: tools nfpm sbom ## Build static binaries, packages, SBOMs, the image and the chart into .build/release. See deploy/README.md for ARCHES, REPOSITORY and SIGNING_KEY.
	GO=$(GO) deploy/tools/release $(ARCHES)

GOVULNCHECK := golang.org/x/vuln/cmd/govulncheck@v1.11.0

.PHONY: vulncheck
vulncheck: tools ## Look for known vulnerabilities in the release's programs. It fails if it cannot reach its database, which VULNDB names.
	GOBIN=$(BIN) $(GO) install $(GOVULNCHECK) || { echo "NOT CHECKED: govulncheck cannot be installed" >&2; exit 1; }
	deploy/tools/vulncheck

.PHONY: image
image: tools ## Build the image that replaces etcd's, with docker, podman or buildah. IMAGE is its name, ARCH its architecture.
	GO=$(GO) IMAGE="$(IMAGE)" deploy/tools/image $(ARCH)

.PHONY: clean
clean: ## Remove .build. Data under default.etcd stays.
	rm -rf $(CURDIR)/.build

include test/suites.mk test/programs.mk
