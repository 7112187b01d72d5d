# Use make for every task: build, run, lint, test, bench. See README.md.

BIN  := $(CURDIR)/.build/bin
GO   ?= go

# SQLite is C, so cgo is needed.
export CGO_ENABLED := 1

GO_WANTED := $(shell sed -n 's/^go //p' go.mod)

.DEFAULT_GOAL := help

# The targets that a newcomer needs first.
FIRST := run build test lint sim fuzz kube kube-down bench docs release image clean

# The targets that have a description, and the suites among them.
TARGETS = $(shell sed -nE 's/^([a-z][a-z0-9-]*):.*\#\# .*/\1/p' Makefile)
SUITES  = $(filter test-%,$(TARGETS))

describe = for target in $(1); do awk -F ':.*\#\# ' -v t=$$target '$$1 == t { printf "  make %-20s %s\n", t, $$2 }' Makefile; done

.PHONY: help help-all
help:
	@echo "Start here:"
	@$(call describe,$(FIRST))
	@echo; echo "Suites (CONTRIBUTING.md says which one tests your change):"
	@echo $(sort $(SUITES)) | fold -s -w 110 | sed 's/^/  /'
	@echo; echo "make help-all describes the suites, and the targets that build and install their tools."
help-all:
	@echo "Start here:"
	@$(call describe,$(FIRST))
	@echo; echo "Suites:"
	@$(call describe,$(sort $(SUITES)))
	@echo; echo "Tools:"
	@$(call describe,$(filter-out $(FIRST) $(SUITES),$(TARGETS)))

.PHONY: tools
tools: ## Check that a Go toolchain and a C compiler are installed.
	@command -v $(GO) >/dev/null || { echo "Go is missing: install Go $(GO_WANTED) or later, from https://go.dev/dl/" >&2; exit 1; }
	@$(GO) version >/dev/null 2>&1 && $(GO) list -m >/dev/null || { echo "Go $(GO_WANTED) or later is needed, this is: $$(GOTOOLCHAIN=local $(GO) env GOVERSION); get one from https://go.dev/dl/, or allow Go to fetch it (go env -u GOTOOLCHAIN)" >&2; exit 1; }
	@cc=$$($(GO) env CC); command -v $${cc%% *} >/dev/null || { echo "A C compiler ($$cc) is missing, and SQLite is C: install gcc and the C library's headers (Debian and Ubuntu: apt-get install gcc libc6-dev; Fedora: dnf install gcc; Alpine: apk add gcc musl-dev), or set CC" >&2; exit 1; }

.PHONY: build
build: tools ## Build keelson into .build/bin.
	$(GO) build -o $(BIN)/keelson ./cmd/keelson

.PHONY: keelson-kube
keelson-kube: ## Build keelson-kube into .build/bin. It decodes Kubernetes objects for keelson history.
	cd cmd/keelson-kube && $(GO) build -ldflags '-s -w' -o $(BIN)/keelson-kube .

.PHONY: run
run: build ## Serve etcd's API on 127.0.0.1:2379 over SQLite under ./default.etcd.
	$(BIN)/keelson --data-dir=default.etcd --log-format=console \
		--listen-client-urls=http://127.0.0.1:2379 --advertise-client-urls=http://127.0.0.1:2379

.PHONY: lint
lint: tools $(BIN)/staticcheck ## Check the main module: formats, vet, staticcheck and our own rules.
	STATICCHECK=$(BIN)/staticcheck GO=$(GO) test/tools/lint .

.PHONY: lint-all
lint-all: tools $(BIN)/staticcheck ## Lint every module, including the test modules.
	STATICCHECK=$(BIN)/staticcheck GO=$(GO) test/tools/lint

.PHONY: staticcheck
staticcheck: $(BIN)/staticcheck

$(BIN)/staticcheck: test/tools/go.mod
	cd test/tools && $(GO) build -o $@ honnef.co/go/tools/cmd/staticcheck

# The generators for the .proto files, whose output is checked in. protoc comes from the system.
PROTOC_GEN_GO      := google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
PROTOC_GEN_GO_GRPC := google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2

.PHONY: proto
proto: tools ## Regenerate the code of the .proto files. Needs protoc (Debian and Ubuntu: apt-get install protobuf-compiler).
	@command -v protoc >/dev/null || { echo "protoc is missing: install it (Debian and Ubuntu: apt-get install protobuf-compiler)" >&2; exit 1; }
	GOBIN=$(BIN) $(GO) install $(PROTOC_GEN_GO)
	GOBIN=$(BIN) $(GO) install $(PROTOC_GEN_GO_GRPC)
	PATH=$(BIN):$$PATH protoc -I server/peer/peerpb -I $$($(GO) list -m -f '{{.Dir}}' go.etcd.io/raft/v3)/raftpb \
		--go_out=server/peer/peerpb --go_opt=paths=source_relative \
		--go-grpc_out=server/peer/peerpb --go-grpc_opt=paths=source_relative peer.proto
	PATH=$(BIN):$$PATH protoc -I server/history/historypb \
		--go_out=server/history/historypb --go_opt=paths=source_relative \
		--go-grpc_out=server/history/historypb --go-grpc_opt=paths=source_relative history.proto
	PATH=$(BIN):$$PATH protoc -I internal/usage/usagepb \
		--go_out=internal/usage/usagepb --go_opt=paths=source_relative \
		--go-grpc_out=internal/usage/usagepb --go-grpc_opt=paths=source_relative usage.proto
	PATH=$(BIN):$$PATH protoc -I internal/usage/bugreport/bugreportpb \
		--go_out=internal/usage/bugreport/bugreportpb --go_opt=paths=source_relative \
		--go-grpc_out=internal/usage/bugreport/bugreportpb --go-grpc_opt=paths=source_relative bugreport.proto
	PATH=$(BIN):$$PATH protoc -I internal/past/heal/healpb \
		--go_out=internal/past/heal/healpb --go_opt=paths=source_relative \
		--go-grpc_out=internal/past/heal/healpb --go-grpc_opt=paths=source_relative heal.proto
	PATH=$(BIN):$$PATH protoc -I internal/usage/quota/quotapb \
		--go_out=internal/usage/quota/quotapb --go_opt=paths=source_relative \
		--go-grpc_out=internal/usage/quota/quotapb --go-grpc_opt=paths=source_relative quota.proto
	PATH=$(BIN):$$PATH protoc -I internal/node/host/admin/adminpb \
		--go_out=internal/node/host/admin/adminpb --go_opt=paths=source_relative \
		--go-grpc_out=internal/node/host/admin/adminpb --go-grpc_opt=paths=source_relative admin.proto data.proto
	PATH=$(BIN):$$PATH protoc -I internal/node/cluster/selfmanage/sizepb \
		--go_out=internal/node/cluster/selfmanage/sizepb --go_opt=paths=source_relative \
		--go-grpc_out=internal/node/cluster/selfmanage/sizepb --go-grpc_opt=paths=source_relative size.proto
	PATH=$(BIN):$$PATH protoc -I internal/node/cluster/selfmanage/peerspb \
		--go_out=internal/node/cluster/selfmanage/peerspb --go_opt=paths=source_relative \
		--go-grpc_out=internal/node/cluster/selfmanage/peerspb --go-grpc_opt=paths=source_relative peers.proto
	PATH=$(BIN):$$PATH protoc -I internal/node/equals/equalspb --go_out=internal/node/equals/equalspb --go_opt=paths=source_relative equals.proto

.PHONY: docs
docs: tools ## Regenerate the pages of flags, commands, conditions and metrics.
	$(GO) test -count=1 -run '^TestFlagsPage$$' ./server/config -write
	$(GO) test -count=1 -run '^TestCommandsPage$$' ./internal/cli -write
	$(GO) test -count=1 -run '^TestManualHasEachCondition$$' ./internal/base/condition -write
	$(GO) test -count=1 -run '^TestMetricsPage$$' ./test/architecture -write

ARCHES ?= amd64 arm64 armv7 riscv64
IMAGE  ?= keelson/etcd:latest

# -vet=off: make lint runs vet. The vet of go test would analyze all dependencies once more.
# -count=1 turns the cache of go test off. It is for tests that run prebuilt programs, whose changes the cache can miss.
TIMEOUT      ?= 20m
CACHED_FLAGS  = -vet=off -timeout $(TIMEOUT)
TEST_FLAGS    = -count=1 $(CACHED_FLAGS)

# The tests of the product packages wait about as long as they compute. So twice as many run at once as there are cores.
JOBS    := $(shell echo $$((2 * $$(nproc))))
OVERLAP  = -p $(JOBS) -parallel $(JOBS)

# Where the tests keep their temporary files.
test sim: export TMPDIR = $(shell test/tools/tmpdir)
test-%: export TMPDIR = $(shell test/tools/tmpdir)

# go test starts the packages in the order of its arguments. These take longest, so they come first.
SLOWEST := ./internal/node/cluster ./drivers/postgres

.PHONY: test
test: build postgres ## Test every product package, run a few seeds of the simulator, and compare the server's answers with etcd's recorded ones. Five to six minutes on two cores.
	@$(MAKE) --no-print-directory -j 2 product-tests corpus-test sim-test

.PHONY: product-tests corpus-test sim-test
product-tests:
	product=$$(GO=$(GO) test/tools/packages all) && $(GO) test -short $(CACHED_FLAGS) $(OVERLAP) $(SLOWEST) $$product ./test/architecture
corpus-test:
	$(GO) test $(TEST_FLAGS) -run '^TestCorpus$$' ./test/conformance
sim-test:
	$(GO) test -short $(TEST_FLAGS) -v ./test/sim -seeds 6 -workers 1

.PHONY: test-full
test-full: $(BIN)/etcd $(BIN)/etcdctl $(BIN)/versitygw postgres ## Run what make test samples or leaves out: whole sweeps of faults, all settings of the drivers, tests that need etcd or an S3 server.
	$(GO) test -tags peers $(TEST_FLAGS) $$(GO=$(GO) test/tools/packages full)

TIME := 10m

.PHONY: sim
sim: tools ## Look for rare faults with new seeds of the simulator, on all cores, as in TIME=30m. SEED=7 repeats one. SIM takes flags, as in SIM="-with resize".
	$(GO) test -count=1 -vet=off -timeout 0 -v -run '^TestSim$$' ./test/sim $(if $(SEED),-seed "$(SEED)" -retries 19,-time "$(TIME)") $(SIM)

.PHONY: test-sim
test-sim: tools ## Run fixed seeds of the simulator, for about five processor minutes. TEST_SEED is the first.
	$(GO) test $(TEST_FLAGS) -v ./test/sim -seeds 50

.PHONY: fuzz
fuzz: tools ## Look for new faults in our parsers. TIME is shared by all fuzzers, as in TIME=30m. FUZZ selects some, as in FUZZ=archive.
	GO=$(GO) test/tools/fuzz "$(TIME)" "$(FUZZ)"

.PHONY: test-fuzz
test-fuzz: tools ## Run each fuzzer for a moment.
	GO=$(GO) test/tools/fuzz 1m

# Random tests have a fixed seed, unless TEST_SEED names another. Only test-all takes a new one.
NEW_SEED := $(shell date +%s)

.PHONY: test-all new-seed
test-all: export TEST_SEED ?= $(NEW_SEED)
test-all: new-seed test lint-all test-full test-fuzz test-race-engine test-race-servers test-conformance test-old-tools test-mariadb test-javascript test-browser test-tracing test-alerts test-pair-model test-system-sqlite test-bench test-crash test-damage test-continuous test-versions test-conditions test-shared test-cluster test-sim test-kube test-apiserver38 test-postgres test-etcd test-etcd-cluster test-etcd-e2e test-control-plane test-pair-kube test-flash test-host test-host-kube test-host-etcd test-host-storage test-differential test-etcdctl-checks test-snapshot-many test-release test-release-cross test-emulated test-crash-long test-shared-long test-chart ## Run the suites one after another, with a new seed. Needs root.
new-seed:
	@echo "TEST_SEED=$$TEST_SEED"

# EXPORT compiles packages and their tests into Go's cache, and links nothing.
EXPORT = $(GO) list -export -test -f '{{/* print nothing */}}'

.PHONY: compile-own
compile-own: build clock-server $(BIN)/pg ## Compile Keelson and its tests ahead of the suites, also with the race detector.
	$(EXPORT) ./...
	$(EXPORT) -race $$(GO=$(GO) test/tools/packages race | grep -vE '$(SERVERS)')
	cd test/crash && $(EXPORT) -tags released ./... && $(EXPORT) -race ./linear

.PHONY: compile-others
compile-others: peers kube-components keelson-kube ## Compile etcd, kine, Kubernetes and their tests ahead of the suites.
	cd cmd/keelson-kube && $(EXPORT) ./...
	cd test/etcd && $(GO) test $(TEST_FLAGS) -run '^TestCompile$$' .
	cd test/kube && $(EXPORT) ./... && $(GO) test $(TEST_FLAGS) -run '^TestCompile$$' ./upstream

.PHONY: compile-race
compile-race: tools ## Compile the tests of test-race-servers ahead of it.
	$(EXPORT) -race $$(GO=$(GO) test/tools/packages race)

.PHONY: compile-bench
compile-bench: tools ## Compile the benchmark and its tests ahead of test-bench.
	cd test/bench && $(EXPORT) ./...

.PHONY: compile-tracing
compile-tracing: tools ## Compile the OpenTelemetry Collector's receiver ahead of test-tracing.
	cd test/otlp && $(EXPORT) ./...

.PHONY: compile-fuzz
compile-fuzz: tools ## Compile the server with the fuzzer's instrumentation ahead of test-fuzz.
	$(GO) test -c -vet=off -fuzz . -o /dev/null ./internal/cli/keycmd

.PHONY: compile-chart
compile-chart: tools ## Compile the tests of the Helm chart ahead of test-chart.
	$(GO) test -c -vet=off -tags chart -o $(BIN)/chart.test ./test/chart

.PHONY: compile-release
compile-release: tools nfpm ## Build nfpm and the image's programs ahead of test-release.
	GO=$(GO) deploy/tools/image --root

# These tests go through many faults or many bytes, one after another. The race detector makes them ten times slower, and has little
# to find in them. make test runs them.
SEQUENTIAL := ^Test(PowerLoss|ManyFaults|OneFault|CrashAtEachStep|Flipped.*|Truncated|RowsDeletedByHand|ProveDiffers|RangeEncoding.*|WatchEncoding)$$
SEQUENTIAL := $(SEQUENTIAL)|^Test(EstimateSize|Memory|BadObjects|FoldHoldsFewLines|MixedCopiesAreRefused|DamagedEndIsNeverHidden|ChangesOfManyKeys)$$
SEQUENTIAL := $(SEQUENTIAL)|Contract/^(HugeBatch|Crash)$$|Contract/./^(HugeBatch|Crash)$$

# -timeout: the bubbles of internal/node/cluster compute for minutes on one thread, which other suites may starve.
RACE = $(GO) test -race -short $(TEST_FLAGS) -timeout 40m -skip '$(SEQUENTIAL)'

# The tests of these packages run whole servers. They take most of the time under the race detector.
SERVERS := /(internal/(node|cli|kine)|embed|migrate)(/|$$)

.PHONY: test-race test-race-servers test-race-engine
test-race: test-race-engine test-race-servers ## Run the tests with concurrency under the race detector.
test-race-servers: postgres ## Run the part of test-race that starts whole servers.
	$(RACE) $$(GO=$(GO) test/tools/packages race | grep -E '$(SERVERS)')
test-race-engine: postgres ## Run the other part of test-race.
	$(RACE) $$(GO=$(GO) test/tools/packages race | grep -vE '$(SERVERS)')
	$(GO) test -race $(TEST_FLAGS) -run '^TestContractDatabase$$' -skip '$(SEQUENTIAL)' ./drivers/postgres # -short leaves it out

# These tests under test/ need programs that nothing else needs. Each group has a target of its own.
OLD_TOOLS  := ^TestOldTools$$
MARIADB    := ^TestMariaDB
JAVASCRIPT := ^TestEtcd3$$
BROWSER    := ^TestBrowser

# The tests of keelson host have targets of their own too.
HOSTED := ^TestHosted

.PHONY: test-conformance
test-conformance: build peers postgres ## Compare the server and its commands with etcd, its tools and kine; test keelson-kube.
	$(GO) test $(TEST_FLAGS) -skip '$(OLD_TOOLS)|$(MARIADB)|$(JAVASCRIPT)|$(BROWSER)|$(HOSTED)' $$($(GO) list ./test/... | grep -vE '/test/(conditions|sim$$)')
	$(GO) test $(TEST_FLAGS) -run '^Test(Corpus|Undo|Differential)$$' ./test/conformance -datastore memory -rounds 4
	cd cmd/keelson-kube && $(GO) test $(TEST_FLAGS) ./...

.PHONY: test-old-tools
test-old-tools: build peers old-tools ## Follow the operator's guide with etcdctl 3.4, 3.5 and 3.6.
	$(GO) test $(TEST_FLAGS) -v -run '$(OLD_TOOLS)' ./test/conformance/guide

.PHONY: test-mariadb
test-mariadb: build peers mariadb ## Migrate from and to kine on MariaDB.
	$(GO) test $(TEST_FLAGS) -v -run '$(MARIADB)' ./test/conformance/migrate

.PHONY: test-javascript
test-javascript: build peers node ## Run a JavaScript client.
	$(GO) test $(TEST_FLAGS) -v -run '$(JAVASCRIPT)' ./test/conformance/clients

.PHONY: test-browser
test-browser: build chromium ## Test the page of keelson top --html in Chromium.
	$(GO) test $(TEST_FLAGS) -v -run '$(BROWSER)' ./test/browser

.PHONY: test-tracing
test-tracing: build $(BIN)/kube-apiserver ## Follow a trace from a kube-apiserver through keelson into the OpenTelemetry Collector's receiver.
	cd test/otlp && $(GO) test $(TEST_FLAGS) -v ./...

.PHONY: test-alerts
test-alerts: promtool ## Test the alerts in deploy/prometheus with promtool.
	$(BIN)/promtool test rules deploy/prometheus/*_test.yaml

.PHONY: test-pair-model
test-pair-model: spin ## Check the rules of a pair and its witness in a model, with spin.
	test/model/check

# -test.parallel: these tests wait more than they compute.
.PHONY: test-chart
test-chart: build peers postgres compile-chart ## Test the Helm chart on the cluster in KUBECONFIG: see test/chart/doc.go. CHART takes flags, as in CHART="-test.run Render".
	test/tools/chart -test.v -test.timeout $(TIMEOUT) -test.parallel 4 $(CHART)

.PHONY: test-system-sqlite
test-system-sqlite: system-sqlite ## Test the SQLite driver with the system's SQLite library, which k3s links.
	$(GO) test -tags libsqlite3 $(TEST_FLAGS) ./drivers/sqlite

.PHONY: test-bench
test-bench: build peers postgres ## Run the benchmark's own tests.
	cd test/bench && TMPDIR= $(GO) test $(TEST_FLAGS) ./... # these tests count the bytes written to a real disk

.PHONY: test-crash
test-crash: build ## Kill the server under load for a minute, and break its disk. CRASH takes flags, as in CRASH="-seed 7".
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -skip '^TestDamage$$' . $(CRASH)

.PHONY: test-damage
test-damage: build ## Damage the files of stopped and killed servers in some hundred ways. DAMAGE takes flags, as in DAMAGE="-times 10".
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -run '^TestDamage$$' . $(DAMAGE)

# -parallel: these tests wait more than they compute.
.PHONY: test-continuous
test-continuous: build $(BIN)/versitygw postgres ## Test continuous backup with a real S3 server. On Postgres, compare 100 moments with what clients saw, after kills and outages. CONTINUOUS takes flags, as in CONTINUOUS="-rounds 10".
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -parallel 6 ./continuous $(CONTINUOUS)

# The released versions, oldest first. Every later version must open their stores.
RELEASED := 20a2900 26e47f8 f08451f0 d69cb284

.PHONY: released
released: $(RELEASED:%=$(BIN)/keelson-%) ## Build the released versions.

$(RELEASED:%=$(BIN)/keelson-%): $(BIN)/keelson-%:
	test/tools/released $* $@

# -parallel: the tests of clusters wait more than they compute.
.PHONY: test-versions
test-versions: build released postgres ## Run each released version and this version in turn on one store, and kill each under load. RELEASED selects the versions, as in RELEASED=f08451f0. VERSIONS takes flags, as in VERSIONS="-rounds 4".
	cd test/crash && for version in $(RELEASED); do \
		echo "with $$version:"; \
		$(GO) test -tags released $(TEST_FLAGS) -v -parallel 4 -run '^TestVersions' . -rounds 12 -released $(BIN)/keelson-$$version $(VERSIONS) || exit; \
		$(GO) test -tags released $(TEST_FLAGS) -v -run '^TestVersions' ./shared -released $(BIN)/keelson-$$version || exit; \
	done

.PHONY: test-shared
test-shared: build peers postgres ## Inject faults into Postgres and the servers that share it, and check the clients' history. SHARED takes flags.
	cd test/crash && $(GO) test -race $(TEST_FLAGS) ./linear
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -run '^Test(Shared|StaleReads|StoppedMidway|LostWrites)$$' ./shared $(SHARED)

# -parallel: the cases wait more than they compute.
.PHONY: test-conditions
test-conditions: clock-server released postgres ## Bring about each condition, see it in status, top and the metric, and end it. Needs user namespaces.
	$(GO) test $(TEST_FLAGS) -parallel 6 ./test/conditions

.PHONY: clock-server
clock-server: tools ## Build keelson with a clock that tests can set: see test/clock.
	$(GO) build -overlay test/clock/keelson.json -ldflags=-checklinkname=0 -o $(BIN)/keelson-clock ./cmd/keelson

.PHONY: clock-etcd
clock-etcd: tools ## Build etcd with a clock that tests can set, for test-cluster on etcd.
	cd test/peers/etcd && $(GO) build -overlay ../../clock/etcd.json -ldflags=-checklinkname=0 -o $(BIN)/etcd-clock ./withclock

.PHONY: test-cluster
test-cluster: build clock-server ## Run short drills on clusters of real processes, with SIGSTOP, partitions and clock jumps. Needs root or user namespaces. CLUSTER takes flags, as in CLUSTER="-seed 7".
	cd test/crash && $(GO) test $(TEST_FLAGS) -v ./cluster $(CLUSTER)

.PHONY: test-kube
test-kube: build ## Run the storage tests of k8s.io/apiserver.
	cd test/kube && $(GO) test $(TEST_FLAGS) -p 1 $$($(GO) list ./... | grep -vE '/(cluster|envtest)$$')

APISERVER38 = ./upstream -versions ../../apiserver38 -toolchain go1.27.3

.PHONY: test-apiserver38 compile-apiserver38
test-apiserver38: build ## Run the storage tests of Kubernetes 1.38. They need Go 1.27, which the go command fetches for them.
	cd test/kube && $(GO) test $(TEST_FLAGS) -run '^TestUpstreamPackages$$' $(APISERVER38)
compile-apiserver38: tools ## Compile those tests ahead of test-apiserver38.
	cd test/kube && $(GO) test $(TEST_FLAGS) -run '^TestCompile$$' $(APISERVER38)

.PHONY: test-etcd
test-etcd: build peers ## Run etcd's own single-member tests.
	cd test/etcd && $(GO) test $(TEST_FLAGS) -v -skip '^Test(Cluster|E2E|Compile|Hosted)$$' ./...

# SHARD selects a part of etcd's tests: 2/4 is the second of four. They use fixed ports, so shards need network namespaces to run at once.
SHARD ?= 1/1

.PHONY: test-etcd-cluster
test-etcd-cluster: build peers ## Run etcd's own tests unchanged, most of them on three members. At most 15 minutes on two cores.
	cd test/etcd && $(GO) test $(TEST_FLAGS) -v -run '^TestCluster$$' . -shard $(SHARD)

.PHONY: test-etcd-e2e
test-etcd-e2e: build peers ## Run etcd's own end-to-end tests. Ten minutes on two cores.
	cd test/etcd && $(GO) test $(TEST_FLAGS) -v -run '^TestE2E$$' . -shard $(SHARD)

.PHONY: test-postgres
test-postgres: build peers postgres $(BIN)/pg ## Run the scripts, etcdctl's outputs, random requests, histories and the storage tests of k8s.io/apiserver on Postgres.
	$(GO) test $(TEST_FLAGS) -run '^Test(Corpus|Etcdctl|Differential|History|HistoryKilled|Undo)$$' ./test/conformance -datastore postgres
	cd test/kube && STORAGE_DATASTORE=postgres $(GO) test $(TEST_FLAGS) -p 1 ./store ./upstream

.PHONY: test-control-plane
test-control-plane: build peers keelson-kube kube-components postgres $(BIN)/pg ## Test a Kubernetes control plane with kill -9: one server, two on Postgres, three with Raft. Also tests kubeadm joins, migration from and to kine, two clusters on one server, continuous backup, and envtest. Ten minutes.
	cd test/kube && $(GO) test $(TEST_FLAGS) -p 1 -v -skip '$(HOSTED)|$(FLASH)|$(TWO_MACHINES)' ./cluster ./envtest

TWO_MACHINES := ^TestPair$$

.PHONY: test-pair-kube
test-pair-kube: build $(BIN)/kube-apiserver $(BIN)/versitygw ## Kill, stop and cut off the members of a pair under two kube-apiservers, with the witness in a directory and on an S3 server. PAIR takes flags, as in PAIR="-hold 1m".
	cd test/kube && $(GO) test $(TEST_FLAGS) -v -parallel 2 -run '$(TWO_MACHINES)' ./cluster $(PAIR)

FLASH := ^TestFlash$$

.PHONY: test-flash
test-flash: build kube-components ## Stall the disk under a control plane with --sync=relaxed for a minute, and then cut its power. Needs root and loop devices.
	cd test/kube && $(GO) test $(TEST_FLAGS) -v -run '$(FLASH)' ./cluster

.PHONY: test-host
test-host: build postgres ## Show that no credential of a hosted store reaches another. Check histories on 20 stores while hosts and Postgres fail.
	$(GO) test $(TEST_FLAGS) -v ./test/hosted
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -run '$(HOSTED)' ./shared $(SHARED)

.PHONY: test-host-kube
test-host-kube: build $(BIN)/kube-apiserver ## Run three kube-apiservers on one host, and restore one. Make the calls of Kamaji, vCluster and HyperShift.
	cd test/kube && $(GO) test $(TEST_FLAGS) -v -run '$(HOSTED)' ./cluster

.PHONY: hosted-etcd
hosted-etcd: build ## Build hosted-etcd, which takes etcd's flags and serves a hosted store.
	$(GO) build -o $(BIN)/ ./test/hosted/cmd/hosted-etcd

.PHONY: test-host-etcd
test-host-etcd: hosted-etcd peers ## Run etcd's own single-member tests on a hosted store.
	cd test/etcd && $(GO) test $(TEST_FLAGS) -v -run '$(HOSTED)' .

.PHONY: test-host-storage
test-host-storage: hosted-etcd postgres $(BIN)/pg ## Run the storage tests of k8s.io/apiserver on a hosted store. STORAGE_DATASTORE=postgres puts it into Postgres.
	cd test/kube && STORAGE_SERVER=$(BIN)/hosted-etcd $(GO) test $(TEST_FLAGS) -p 1 ./store ./upstream

.PHONY: test-differential
test-differential: build peers ## Compare keelson with etcd on many random requests. DIFFER takes flags, as in DIFFER="-seed 7".
	$(GO) test $(TEST_FLAGS) -v -run '^TestDifferential$$' ./test/conformance -rounds 200 $(DIFFER)

.PHONY: test-etcdctl-checks
test-etcdctl-checks: build peers ## Run the checks of etcdctl, which take a minute.
	$(GO) test $(TEST_FLAGS) -v -run '^TestEtcdctlChecks$$' ./test/conformance -checks perf,datascale

.PHONY: test-snapshot-many
test-snapshot-many: build peers ## Save and restore a snapshot of 1,000,000 keys, and print the memory used.
	$(GO) test $(TEST_FLAGS) -v -run '^TestMany$$' ./test/conformance/snapshot -keys 1000000

.PHONY: test-crash-long
test-crash-long: build ## Kill the server under load for ten minutes. CRASH takes flags.
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -run '^TestKill$$' . -rounds 200 $(CRASH)

.PHONY: test-shared-long
test-shared-long: build peers postgres ## Run test-shared for 15 minutes. SHARED takes flags, as in SHARED="-seed 7 -histories 1".
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -skip '^TestEtcdCluster$$|$(HOSTED)' ./shared -rounds 14 -histories 6 $(SHARED)
	-cd test/crash && $(GO) test $(TEST_FLAGS) -v -run '^TestEtcdCluster$$' ./shared $(SHARED) # etcd itself fails this at times

$(BIN)/pg: $(wildcard test/pg/*.go test/pg/cmd/pg/*.go test/await/*.go test/child/*.go test/testcert/*.go)
	$(GO) build -o $@ ./test/pg/cmd/pg

.PHONY: peers
peers: tools $(BIN)/etcd $(BIN)/etcdctl $(BIN)/etcdutl $(BIN)/kine $(BIN)/versitygw ## Build the pinned peers: etcd, etcdctl, etcdutl, kine, and versitygw, an S3 server.

.PHONY: old-tools
old-tools: tools $(BIN)/etcd36/etcdctl $(BIN)/etcd35/etcdctl $(BIN)/distribution/etcdctl ## Build older versions of etcdctl and etcdutl.

$(BIN)/etcd: test/peers/etcd/go.mod
	cd test/peers/etcd && $(GO) build -o $@ go.etcd.io/etcd/server/v3
$(BIN)/etcdctl: test/peers/etcd/go.mod
	cd test/peers/etcd && $(GO) build -o $@ go.etcd.io/etcd/etcdctl/v3
$(BIN)/etcdutl: test/peers/etcd/go.mod
	cd test/peers/etcd && $(GO) build -o $@ go.etcd.io/etcd/etcdutl/v3
# Older versions of etcdctl. The rule also builds the matching etcdutl.
$(BIN)/etcd3%/etcdctl: test/peers/etcd3%/go.mod
	mkdir -p $(@D)
	cd $(<D) && $(GO) build -o $(@D)/ go.etcd.io/etcd/etcdutl/v3 go.etcd.io/etcd/etcdctl/v3
$(BIN)/distribution/etcdctl: test/tools/unpack
	test/tools/unpack etcd-client $@ https://github.com/etcd-io/etcd/releases/tag/v3.4.37
$(BIN)/kine: test/peers/kine/go.mod
	cd test/peers/kine && $(GO) build -o $@ github.com/k3s-io/kine
$(BIN)/versitygw: test/peers/versitygw/go.mod
	cd test/peers/versitygw && $(GO) build -o $@ github.com/versity/versitygw/cmd/versitygw

.PHONY: postgres
postgres: ## Install PostgreSQL and pgbouncer for the tests, if they are missing.
	@test/tools/postgres

.PHONY: mariadb
mariadb: ## Install MariaDB's server for the tests of keelson migrate, if it is missing.
	@test/tools/mariadb

.PHONY: system-sqlite
system-sqlite: tools ## Install SQLite's headers if they are missing, and compile the driver's tests against them.
	@echo '#include <sqlite3.h>' | $$($(GO) env CC) -E - >/dev/null 2>&1 || .ci/packages libsqlite3-dev
	$(EXPORT) -tags libsqlite3 ./drivers/sqlite

.PHONY: node
node: ## Install node and npm for the test of a JavaScript client, if they are missing.
	@test/tools/node $(BIN)/../node

.PHONY: chromium
chromium: ## Install Chromium for test-browser, if it is missing. CHROMIUM names another browser of that family.
	@command -v "$${CHROMIUM:-chromium}" >/dev/null || .ci/packages chromium

.PHONY: spin
spin: ## Install the model checker spin for test-pair-model, if it is missing.
	@command -v spin >/dev/null || .ci/packages spin

.PHONY: promtool
promtool: $(BIN)/promtool ## Get promtool from the distribution's package of Prometheus, for test-alerts.

$(BIN)/promtool:
	test/tools/unpack prometheus $@ https://prometheus.io/download/

.PHONY: bench
bench: build peers postgres kube-components released ## Benchmark keelson against etcd and kine. About 70 minutes. BENCH takes flags, as in BENCH="-table sqlite -rounds 1".
	cd test/bench && $(GO) build -o $(BIN)/bench .
	cd test/kube && $(GO) build -o $(BIN)/ ./cmd/kube-bench ./cmd/envtest-bench ./cmd/flash-bench
	$(BIN)/bench -root $(CURDIR) $(BENCH)

# The Kubernetes components are built from the module k8s.io/kubernetes. The first build takes minutes; later builds are cached.
KUBE_VERSION  := v1.37.3
KUBE_LDFLAGS  := -s -w -X k8s.io/component-base/version.gitVersion=$(KUBE_VERSION) \
	-X k8s.io/component-base/version.gitMajor=1 -X k8s.io/component-base/version.gitMinor=37 \
	-X k8s.io/component-base/version.gitTreeState=clean

.PHONY: kube-components
kube-components: $(BIN)/kube-apiserver $(BIN)/kube-controller-manager $(BIN)/kube-scheduler $(BIN)/kubectl $(BIN)/kwok ## Build the pinned Kubernetes components and kwok.

$(BIN)/kube-apiserver $(BIN)/kube-controller-manager $(BIN)/kube-scheduler $(BIN)/kubectl: test/kube/go.mod
	cd test/kube && $(GO) build -ldflags '$(KUBE_LDFLAGS)' -o $@ k8s.io/kubernetes/cmd/$(notdir $@)
$(BIN)/kwok: test/kube/go.mod
	cd test/kube && $(GO) build -ldflags '-s -w' -o $@ sigs.k8s.io/kwok/cmd/kwok

.PHONY: kube
kube: build $(BIN)/kube-apiserver $(BIN)/kubectl ## Start keelson and a kube-apiserver on it, and leave them running.
	@cd test/kube && $(GO) run ./cmd/kube up

.PHONY: kube-down
kube-down: ## Stop the processes that `make kube` started.
	@cd test/kube && $(GO) run ./cmd/kube down

.PHONY: kube-idle
kube-idle: build peers $(BIN)/kube-apiserver ## Measure the resident and anonymous memory of etcd and keelson under an idle kube-apiserver, and their binaries' size.
	cd test/kube && $(GO) run ./cmd/kube-idle etcd keelson

.PHONY: release
release: tools nfpm ## Build static binaries, packages, the image and the chart into .build/release. See docs/set-up/install.md for ARCHES and REPOSITORY.
	GO=$(GO) deploy/tools/release $(ARCHES)

.PHONY: nfpm
nfpm: $(BIN)/nfpm ## Build the pinned nfpm, which writes the .deb and the .rpm.

$(BIN)/nfpm: deploy/tools/nfpm/go.mod
	cd deploy/tools/nfpm && $(GO) build -o $@ github.com/goreleaser/nfpm/v2/cmd/nfpm

.PHONY: image
image: tools ## Build the image that replaces etcd's, with docker, podman or buildah. IMAGE is its name, ARCH its architecture.
	GO=$(GO) IMAGE="$(IMAGE)" deploy/tools/image $(ARCH)

.PHONY: test-release
test-release: build nfpm image-readers package-readers ## Run the server from the image and from the packages, in throwaway roots. Needs root, and Debian or Ubuntu.
	$(GO) test $(TEST_FLAGS) -v -tags image -run '^Test(Image|Package)' ./test/deploy

.PHONY: package-readers
package-readers: ## Install ip, rpm and mandoc for test-release, if they are missing.
	@command -v ip >/dev/null || .ci/packages
	@for program in rpm mandoc; do command -v $$program >/dev/null || .ci/packages $$program || exit; done

.PHONY: image-readers
image-readers: $(BIN)/containerd $(BIN)/ctr $(BIN)/umoci ## Get containerd and umoci from the distribution's packages, for test-release.

$(BIN)/containerd $(BIN)/ctr: test/tools/unpack
	test/tools/unpack containerd $@ https://containerd.io/downloads/
$(BIN)/umoci: test/tools/unpack
	test/tools/unpack umoci $@ https://github.com/opencontainers/umoci/releases

CROSS ?= $(firstword $(filter-out $(shell $(GO) env GOHOSTARCH),$(ARCHES)))

.PHONY: test-release-cross
test-release-cross: tools nfpm ## Check that the release and its archive build for one other architecture. CROSS names it.
	GO=$(GO) deploy/tools/release $(CROSS)

# The default has 32 bits, and so differs most from the processors of the other suites.
EMULATED ?= armv7
EMULATED_PACKAGES := ./sqllog/mvcc ./etcdfile ./drivers/raft
EMULATED_TESTS    := ^Test(LastMarkerFarApart|BboltChangesWrittenTrees|CommandWithHugeLength|RoundTrip)$$

.PHONY: test-emulated compile-emulated emulator
test-emulated: compile-emulated ## Move a store to armv7 and back, and test the limits of 32 bits, under qemu-user. EMULATED="armv7 riscv64" tests both.
	$(GO) test $(TEST_FLAGS) -v ./test/emulated -arches "$(EMULATED)"
	for arch in $(EMULATED); do GO=$(GO) test/tools/cross $$arch test -short $(TEST_FLAGS) -run '$(EMULATED_TESTS)' $(EMULATED_PACKAGES) || exit; done
compile-emulated: build emulator ## Compile the server and some tests for EMULATED ahead of test-emulated.
	for arch in $(EMULATED); do \
		GO=$(GO) test/tools/cross $$arch build -o $(BIN)/keelson-$$arch ./cmd/keelson && \
		GO=$(GO) test/tools/cross $$arch test -c -vet=off -o /dev/null $(EMULATED_PACKAGES) || exit; \
	done
emulator: ## Install qemu-user and the C compilers for EMULATED, if they are missing.
	@for arch in $(EMULATED); do .ci/packages $$arch || exit; done

.PHONY: clean
clean: ## Remove .build. Data under default.etcd stays.
	rm -rf $(CURDIR)/.build
