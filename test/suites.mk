# The recipes of the suites. The Makefile includes this file. Each suite also has a row in .ci/suites.

.PHONY: $(SUITES)

test-full: $(BIN)/etcd $(BIN)/etcdctl $(BIN)/versitygw postgres ## Run what make test samples or leaves out: whole sweeps of faults, all settings of the drivers, tests that need etcd or an S3 server.
	full=$$(GO=$(GO) test/tools/packages full) && tests=$$(test/tools/sampled $$full) && $(GO) test $(TEST_FLAGS) -tags $(TAGS),peers -run "$$tests" $$full

test-sim: tools ## Run the fixed seeds of the simulator that follow those of make test. Together they are 50, and TEST_SEED is the first.
	TEST_SEED=$$(($${TEST_SEED:-1} + $(FIRST_SEEDS))) $(GO) test $(TEST_FLAGS) -timeout 40m -v ./test/sim -seeds $$((50 - $(FIRST_SEEDS))) -cutovers 25 -hosts 5 -advice 12

test-fuzz: tools ## Run each fuzzer for a moment.
	GO=$(GO) test/tools/fuzz 1m

# These tests go through many faults, bytes or simulated days, one after another. The race detector makes them ten times slower,
# and has little to find in them. make test SLOW=1 runs them.
SEQUENTIAL := ^Test(PowerLoss|ManyFaults|OneFault|CrashAtEachStep|Flipped.*|Truncated|RowsDeletedByHand|ProveDiffers|RangeEncoding.*|WatchEncoding)$$
SEQUENTIAL := $(SEQUENTIAL)|^Test(EstimateSize|Memory|BadObjects|FoldHoldsFewLines|MixedCopiesAreRefused|DamagedEndIsNeverHidden|ChangesOfManyKeys)$$
SEQUENTIAL := $(SEQUENTIAL)|^Test(BuriedSnapshotIsKept|SlowerScheduleStillExpires|Expiry|ShortRunsExpire|ShorterRetentionCounts)$$
SEQUENTIAL := $(SEQUENTIAL)|^Test(Clone|Copy|WrongClock|JumpBeforeARestart)RemovesNothing(OfProduction)?$$
SEQUENTIAL := $(SEQUENTIAL)|Contract/^(HugeBatch|Crash)$$|Contract/./^(HugeBatch|Crash)$$

# -timeout: the bubbles of internal/cluster compute for minutes on one thread, which other suites may starve.
RACE = $(GO) test -race -short $(TEST_FLAGS) -timeout 40m -skip '$(SEQUENTIAL)'

# The tests of these packages run whole servers. They take most of the time under the race detector.
SERVERS := /(server(/(store|front|datastore))?$$|(cmd|embed|internal/(cluster|host|kine|standby|migrate))(/|$$))

.PHONY: test-race
test-race: test-race-engine test-race-slow test-race-servers ## Run all tests that use the race detector.
test-race-cluster: tools ## Test internal/cluster under the race detector, without its slow tests.
	TEST_QUICK=1 $(RACE) ./internal/cluster
test-race-keeper: tools ## Test the takeover and the keeper of kine's file under the race detector, without their slow tests.
	TEST_QUICK=1 $(RACE) ./internal/kine/takeover
test-race-slow: tools ## Test internal/cluster under the race detector, with its slow tests.
	$(RACE) ./internal/cluster
test-race-servers: postgres ## Test the other packages that start whole servers under the race detector.
	$(RACE) $$(GO=$(GO) test/tools/packages race | grep -E '$(SERVERS)' | grep -vxF ./internal/cluster)
test-race-engine: postgres ## Test the packages with concurrency that start no whole server under the race detector.
	$(RACE) $$(GO=$(GO) test/tools/packages race | grep -vE '$(SERVERS)')
	$(GO) test -race $(TEST_FLAGS) -run '^TestContractDatabase$$' -skip '$(SEQUENTIAL)' ./drivers/postgres # -short leaves it out

# These tests under test/ need programs that nothing else needs. Each group has a target of its own.
OLD_TOOLS   := ^TestOldTools$$
OLD_SOURCES := ^TestOldSource
MARIADB     := ^TestMariaDB
JAVASCRIPT  := ^TestEtcd3$$
BROWSER     := ^TestBrowser

# The tests of keelson host have targets of their own too.
HOSTED := ^TestHosted

# Other suites run these packages. make test runs TestCorpus on SQLite.
ELSEWHERE := /test/(architecture|conditions|hosted|pgpool|releases|sim)$$

test-conformance: build sbom peers postgres ## Compare the server and its commands with etcd, its tools and kine; test keelson-kube.
	$(GO) test $(TEST_FLAGS) -skip '$(OLD_TOOLS)|$(OLD_SOURCES)|$(MARIADB)|$(JAVASCRIPT)|$(BROWSER)|^TestCorpus$$' $$($(GO) list ./test/... | grep -vE '$(ELSEWHERE)')
	$(GO) test $(TEST_FLAGS) -run '^Test(Corpus|Undo|Differential)$$' ./test/conformance -datastore memory -rounds 4
	cd cmd/keelson-kube && $(GO) test $(UNTAGGED_FLAGS) ./...

test-old-tools: build peers old-tools ## Follow the operator's guide with etcdctl 3.4, 3.5 and 3.6.
	$(GO) test $(TEST_FLAGS) -v -run '$(OLD_TOOLS)' ./test/conformance/guide

test-old-sources: build old-etcd ## Run a standby of etcd 3.5 and 3.6, and cut over.
	$(GO) test $(TEST_FLAGS) -v -run '$(OLD_SOURCES)' ./test/conformance/standby

test-mariadb: build peers mariadb ## Migrate from and to kine on MariaDB.
	$(GO) test $(TEST_FLAGS) -v -run '$(MARIADB)' ./test/conformance/migrate

test-javascript: build peers node ## Run a JavaScript client.
	$(GO) test $(TEST_FLAGS) -v -run '$(JAVASCRIPT)' ./test/conformance/clients

test-browser: build chromium ## Test the page of keelson top --html in Chromium.
	$(GO) test $(TEST_FLAGS) -v -run '$(BROWSER)' ./test/browser

test-tracing: build $(BIN)/kube-apiserver ## Follow a trace from a kube-apiserver through keelson into the OpenTelemetry Collector's receiver.
	cd test/otlp && $(GO) test $(TEST_FLAGS) -v ./...

test-alerts: promtool ## Test the alerts in deploy/prometheus with promtool.
	$(BIN)/promtool test rules deploy/prometheus/*_test.yaml

test-pair-model: spin ## Check the rules of a pair and its witness in a model, with spin. Make each change of a rule in drivers/raft/PAIR.md in test/model/pair.pml too.
	test/model/check

# -test.parallel: these tests wait more than they compute.
test-chart: build peers postgres compile-chart ## Test the Helm chart on the cluster in KUBECONFIG: see test/chart/doc.go. CHART takes flags, as in CHART="-test.run Render".
	test/tools/chart -test.v -test.timeout $(TIMEOUT) -test.parallel 4 $(CHART)

test-system-sqlite: system-sqlite ## Test the SQLite driver with the system's SQLite library, which k3s links.
	$(GO) test $(TEST_FLAGS) -tags $(TAGS),libsqlite3 ./drivers/sqlite

test-bench: build peers postgres ## Run the benchmark's own tests.
	cd test/bench && TMPDIR= $(GO) test $(TEST_FLAGS) ./... # these tests count the bytes written to a real disk

test-crash: build ## Kill the server under load for a minute, break its disk, and try a sample of test-damage. CRASH takes flags, as in CRASH="-seed 7".
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -short . $(CRASH)

test-damage: build ## Damage the files of stopped and killed servers in some hundred ways. DAMAGE takes flags, as in DAMAGE="-times 10".
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -run '^TestDamage$$' . $(DAMAGE)

# -parallel: one step waits for the updates of the file.
test-kine-kills: build $(BIN)/kine ## Kill keelson kine inside each step that changes kine's SQLite file. ASKINE takes flags: ASKINE="-faults 0" tries every system call.
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -parallel 4 -run '^TestKills$$' ./askine $(ASKINE)

test-kine-cuts: build $(BIN)/kine ## Like test-kine-kills, but cut the power. Needs root and loop devices.
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -parallel 4 -run '^TestPowerCuts$$' ./askine $(ASKINE)

# -parallel: these tests wait more than they compute.
test-continuous: build $(BIN)/versitygw postgres ## Test continuous backup with a real S3 server. On Postgres, compare 50 moments with what clients saw, after kills and outages. CONTINUOUS takes flags, as in CONTINUOUS="-rounds 10".
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -parallel 6 ./continuous $(CONTINUOUS)

# -parallel: the tests of clusters wait more than they compute.
test-versions: build released postgres ## Roll a cluster, a pair and servers on Postgres from the previous release to this version, under load, and check the history. Mix both versions in joins, recoveries and restores. VERSIONS takes flags.
	cd test/crash && $(GO) test $(TEST_FLAGS) -tags $(TAGS),released -v -parallel 4 -run '^TestVersions' . ./shared -released $(BIN)/keelson-$(RELEASED) $(VERSIONS)

test-shared: build peers postgres ## Inject faults into Postgres and the servers that share it, and check the clients' history. SHARED takes flags.
	cd test/crash && $(GO) test -race $(TEST_FLAGS) ./linear
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -run '^Test(Shared|StaleReads|StoppedMidway|LostWrites)$$' ./shared $(SHARED)

test-pgpool: pgpool ## Test servers, a host's catalog and kine's table behind Pgpool-II, with a standby that is late.
	$(GO) test $(TEST_FLAGS) ./test/pgpool

test-far: build postgres ## Cut the connections to a distant Postgres while several batches are in flight, also through pgbouncer. SHARED takes flags, as in SHARED="-seed 7 -histories 20".
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -run '^TestFar$$' ./shared -rounds 14 -histories 1 $(SHARED)

# -parallel: the cases wait more than they compute.
test-conditions: clock-server postgres ## Bring about each condition, see it in status, top and the metric, and end it. Each new condition needs a case. Needs user namespaces.
	$(GO) test $(TEST_FLAGS) -parallel 6 ./test/conditions

test-cluster: build clock-server ## Run short drills on clusters of real processes, with SIGSTOP, partitions and clock jumps. Needs root or user namespaces. CLUSTER takes flags, as in CLUSTER="-seed 7".
	cd test/crash && $(GO) test $(TEST_FLAGS) -v ./cluster $(CLUSTER)

test-kube: build ## Run the storage tests of k8s.io/apiserver.
	cd test/kube && $(GO) test $(UNTAGGED_FLAGS) -p 1 $$($(GO) list ./... | grep -vE '/(cluster|envtest)$$')

APISERVER38 = ./upstream -versions ../../apiserver38
BUILD_CACHER_BENCH = cd test/apiserver38 && $(GO) build -tags apiserver38 -o $(BIN)/cacher-bench ../kube/cmd/cacher-bench/main.go ../kube/cmd/cacher-bench/storage38.go

.PHONY: compile-apiserver38
test-apiserver38: build ## Run the storage tests of Kubernetes 1.38.
	cd test/kube && $(GO) test $(UNTAGGED_FLAGS) -run '^TestUpstreamPackages$$' $(APISERVER38)
compile-apiserver38: tools ## Compile those tests ahead of test-apiserver38, and the benchmark's program for that version.
	cd test/kube && $(GO) test $(UNTAGGED_FLAGS) -run '^TestCompile$$' $(APISERVER38)
	$(BUILD_CACHER_BENCH)

test-etcd: build peers ## Run etcd's own single-member tests.
	cd test/etcd && $(GO) test $(UNTAGGED_FLAGS) -v -skip '^Test(Cluster|E2E|Compile|Hosted)$$' ./...

# SHARD selects a part of etcd's tests: 2/4 is the second of four. They use fixed ports, so shards need network namespaces to run at once.
SHARD ?= 1/1

test-etcd-cluster: build peers ## Run etcd's own tests unchanged, most of them on three members. At most 15 minutes on two cores.
	cd test/etcd && $(GO) test $(UNTAGGED_FLAGS) -v -run '^TestCluster$$' . -shard $(SHARD)

test-etcd-e2e: build peers ## Run etcd's own end-to-end tests. Ten minutes on two cores.
	cd test/etcd && $(GO) test $(UNTAGGED_FLAGS) -v -run '^TestE2E$$' . -shard $(SHARD)

test-postgres: build peers postgres $(BIN)/pg ## Run the scripts, etcdctl's outputs, random requests, histories and the storage tests of k8s.io/apiserver on Postgres.
	$(GO) test $(TEST_FLAGS) -run '^Test(Corpus|Etcdctl|Differential|History|HistoryKilled|Undo)$$' ./test/conformance -datastore postgres
	cd test/kube && STORAGE_DATASTORE=postgres $(GO) test $(UNTAGGED_FLAGS) -p 1 ./store ./upstream

# These packages have SQL for Postgres.
POSTGRES_PACKAGES := ./drivers/postgres ./server/datastore ./drivers/postgres/pgclient ./internal/host/catalog ./internal/kine/kinetable ./server/diagnose

test-postgres-newest: newest-postgres peers postgres ## Run the tests of the Postgres driver, test-postgres and test-shared on the newest PostgreSQL. Needs micromamba.
	KEELSON_PG_BINDIR=$(NEWEST_POSTGRES)/bin $(GO) test $(TEST_FLAGS) $(POSTGRES_PACKAGES)
	KEELSON_PG_BINDIR=$(NEWEST_POSTGRES)/bin $(MAKE) test-postgres test-shared

test-control-plane: build peers keelson-kube kube-components postgres $(BIN)/pg ## Test a Kubernetes control plane with kill -9: one server, two on Postgres, three with Raft. Also tests kubeadm joins, migration from and to kine, two clusters on one server, continuous backup, and envtest. Ten minutes.
	cd test/kube && $(GO) test $(UNTAGGED_FLAGS) -p 1 -v -skip '$(HOSTED)|$(FLASH)|$(TWO_MACHINES)|$(MOVE)' ./cluster ./envtest

TWO_MACHINES := ^TestPair$$

test-pair-kube: build $(BIN)/kube-apiserver $(BIN)/versitygw ## Kill, stop and cut off the members of a pair under two kube-apiservers, with the witness in a directory and on an S3 server. It logs pauses and failed requests. PAIR="-hold 1m" makes each fault last a minute.
	cd test/kube && $(GO) test $(UNTAGGED_FLAGS) -v -parallel 2 -run '$(TWO_MACHINES)' ./cluster $(PAIR)

MOVE := ^TestMove$$

test-move-kube: build $(BIN)/etcd kube-components postgres $(BIN)/pg ## Move a control plane under load from three members of etcd to three of Keelson, and from there to Postgres. It logs the longest wait of a request.
	cd test/kube && $(GO) test $(UNTAGGED_FLAGS) -v -run '$(MOVE)' ./cluster

FLASH := ^TestFlash$$

test-flash: build kube-components ## Stall the disk under a control plane with --sync=relaxed for a minute, and then cut its power. Needs root and loop devices, as does make bench BENCH="-table flash", which measures that mode.
	cd test/kube && $(GO) test $(UNTAGGED_FLAGS) -v -run '$(FLASH)' ./cluster

test-host: build postgres ## Show that no credential of a hosted store reaches another. Check histories on 20 stores while hosts and Postgres fail.
	$(GO) test $(TEST_FLAGS) -v ./test/hosted
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -run '$(HOSTED)' ./shared $(SHARED)

test-host-kube: build $(BIN)/kube-apiserver ## Run three kube-apiservers on one host, and restore one. Make the calls of Kamaji, vCluster and HyperShift.
	cd test/kube && $(GO) test $(UNTAGGED_FLAGS) -v -run '$(HOSTED)' ./cluster

test-host-etcd: hosted-etcd peers ## Run etcd's own single-member tests on a hosted store.
	cd test/etcd && $(GO) test $(UNTAGGED_FLAGS) -v -run '$(HOSTED)' .

test-host-storage: hosted-etcd postgres $(BIN)/pg ## Run the storage tests of k8s.io/apiserver on a hosted store. STORAGE_DATASTORE=postgres puts it into Postgres.
	cd test/kube && STORAGE_SERVER=$(BIN)/hosted-etcd $(GO) test $(UNTAGGED_FLAGS) -p 1 ./store ./upstream

test-differential: build peers ## Compare keelson with etcd on many random requests. DIFFER takes flags, as in DIFFER="-seed 7".
	$(GO) test $(TEST_FLAGS) -v -run '^TestDifferential$$' ./test/conformance -rounds 200 $(DIFFER)

test-etcdctl-checks: build peers ## Run the checks of etcdctl, which take a minute.
	$(GO) test $(TEST_FLAGS) -v -run '^TestEtcdctlChecks$$' ./test/conformance -checks perf,datascale

test-snapshot-many: build peers ## Save and restore a snapshot of 1,000,000 keys, and print the memory used.
	$(GO) test $(TEST_FLAGS) -v -run '^TestMany$$' ./test/conformance/snapshot -keys 1000000

test-long: build peers postgres ## Run the faults of test-crash for ten minutes, and those of test-shared for 15. CRASH and SHARED take flags, as in SHARED="-seed 7 -histories 1".
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -run '^TestKill$$' . -rounds 200 $(CRASH)
	cd test/crash && $(GO) test $(TEST_FLAGS) -v -skip '^Test(EtcdCluster|Far)$$|$(HOSTED)' ./shared -rounds 14 -histories 6 $(SHARED)
	-cd test/crash && $(GO) test $(TEST_FLAGS) -v -run '^TestEtcdCluster$$' ./shared $(SHARED) # etcd itself fails this at times

test-release: build nfpm sbom image-readers package-readers ## Run the server from the image and from the packages, in throwaway roots. Needs root, and Debian or Ubuntu.
	$(GO) test $(TEST_FLAGS) -v -tags $(TAGS),image -run '^Test(Image|Package)' ./test/deploy

# -parallel: the tests wait more than they compute.
test-machines: build peers nfpm systemd $(BIN)/kube-apiserver ## Set up three machines and a pair from the .deb, under systemd. Move an etcd, renew, replace a machine, rotate the CA, and lose all machines. Needs root, and Debian or Ubuntu. MACHINES takes flags: see test/machines/doc.go.
	GO=$(GO) $(GO) test $(TEST_FLAGS) -v -parallel 2 -tags $(TAGS),machines ./test/machines $(MACHINES)

CROSS ?= $(firstword $(filter-out $(shell $(GO) env GOHOSTARCH),$(ARCHES)))

test-release-cross: tools nfpm sbom ## Check that the release and its archive build for one other architecture. CROSS names it.
	GO=$(GO) deploy/tools/release $(CROSS)

# The default has 32 bits, and so differs most from the processors of the other suites.
EMULATED ?= armv7
EMULATED_PACKAGES := ./sqllog/mvcc ./internal/etcdfile ./drivers/raft
EMULATED_TESTS    := ^Test(LastMarkerFarApart|BboltChangesWrittenTrees|CommandWithHugeLength|RoundTrip)$$

.PHONY: compile-emulated emulator
test-emulated: compile-emulated ## Move a store to armv7 and back, and test the limits of 32 bits, under qemu-user. EMULATED="armv7 riscv64" tests both. Run it after a change of C code, a system call, or a size or a revision in an int. test/tools/cross armv7 test -short PACKAGE runs other tests.
	$(GO) test $(TEST_FLAGS) -v ./test/emulated -arches "$(EMULATED)"
	for arch in $(EMULATED); do GO=$(GO) test/tools/cross $$arch test -short $(UNTAGGED_FLAGS) -run '$(EMULATED_TESTS)' $(EMULATED_PACKAGES) || exit; done
compile-emulated: build emulator ## Compile the server and some tests for EMULATED ahead of test-emulated.
	for arch in $(EMULATED); do \
		GO=$(GO) test/tools/cross $$arch build -o $(BIN)/keelson-$$arch ./cmd/keelson && \
		GO=$(GO) test/tools/cross $$arch test -c -vet=off -o /dev/null $(EMULATED_PACKAGES) || exit; \
	done
emulator: ## Install qemu-user and the C compilers for EMULATED, if they are missing.
	@for arch in $(EMULATED); do .ci/packages $$arch || exit; done
