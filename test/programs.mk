# These targets build or install the programs that the suites need. The Makefile includes this file.

.PHONY: linters
linters: $(BIN)/staticcheck $(BIN)/deadcode

$(BIN)/staticcheck $(BIN)/deadcode &: test/tools/go.mod
	cd test/tools && $(GO) build -o $(BIN)/ tool

# EXPORT compiles packages and their tests into Go's cache, and links nothing.
EXPORT = $(GO) list -export -test -f '{{/* print nothing */}}'

.PHONY: compile-own
compile-own: build clock-server sbom $(BIN)/pg ## Compile Keelson and its tests ahead of the suites, also with the race detector.
	$(EXPORT) -tags $(TAGS) ./...
	$(EXPORT) -tags $(TAGS) -race ./internal/cluster
	cd test/crash && $(EXPORT) -tags $(TAGS),released ./... && $(EXPORT) -tags $(TAGS) -race ./linear

.PHONY: compile-others
compile-others: peers kube-components keelson-kube ## Compile etcd, kine, Kubernetes and their tests ahead of the suites.
	cd cmd/keelson-kube && $(EXPORT) ./...
	cd test/etcd && $(GO) test $(UNTAGGED_FLAGS) -run '^TestCompile$$' .
	cd test/kube && $(EXPORT) ./... && $(GO) test $(UNTAGGED_FLAGS) -run '^TestCompile$$' ./upstream

.PHONY: compile-race
compile-race: tools ## Compile the tests of test-race-engine and test-race-servers ahead of them.
	$(EXPORT) -tags $(TAGS) -race $$(GO=$(GO) test/tools/packages race)

.PHONY: compile-bench
compile-bench: tools ## Compile the benchmark and its tests ahead of test-bench.
	cd test/bench && $(EXPORT) -tags $(TAGS) ./...

.PHONY: compile-tracing
compile-tracing: tools ## Compile the OpenTelemetry Collector's receiver ahead of test-tracing.
	cd test/otlp && $(EXPORT) -tags $(TAGS) ./...

.PHONY: compile-fuzz
compile-fuzz: tools ## Compile the server with the fuzzer's instrumentation ahead of test-fuzz.
	$(GO) test -c -vet=off -fuzz . -o /dev/null ./cmd/cli

.PHONY: compile-chart
compile-chart: tools ## Compile the tests of the Helm chart ahead of test-chart.
	$(GO) test -c -vet=off -tags $(TAGS),chart -o $(BIN)/chart.test ./test/chart

.PHONY: compile-release
compile-release: tools nfpm ## Build nfpm and the image's programs ahead of test-release.
	GO=$(GO) deploy/tools/image --root

# The previous release. A cluster must roll from it to this version.
RELEASED := 2a0a8647

.PHONY: released
released: $(BIN)/keelson-$(RELEASED) ## Build the previous release.

$(BIN)/keelson-$(RELEASED):
	test/tools/released $(RELEASED) $@

.PHONY: release-stores
release-stores: released $(BIN)/kine postgres ## Let the release in RELEASED write its stores and backups into test/releases/testdata, as in VERSION=0.7.
	$(if $(VERSION),,$(error make release-stores needs the release's version, as in VERSION=0.7))
	$(GO) test $(TEST_FLAGS) -run '^TestReleases$$' ./test/releases -write $(VERSION) -binary keelson-$(RELEASED)

.PHONY: clock-server
clock-server: tools ## Build keelson with a clock that tests can set: see test/kit/clock.
	$(GO) build -tags $(TAGS) -overlay test/kit/clock/keelson.json -ldflags=-checklinkname=0 -o $(BIN)/keelson-clock ./cmd/keelson

.PHONY: clock-etcd
clock-etcd: tools ## Build etcd with a clock that tests can set, for test-cluster on etcd.
	cd test/peers/etcd && $(GO) build -overlay ../../kit/clock/etcd.json -ldflags=-checklinkname=0 -o $(BIN)/etcd-clock ./withclock

.PHONY: hosted-etcd
hosted-etcd: build ## Build hosted-etcd, which takes etcd's flags and serves a hosted store.
	$(GO) build -tags $(TAGS) -o $(BIN)/ ./test/hosted/cmd/hosted-etcd

$(BIN)/pg: $(wildcard test/kit/pg/*.go test/kit/pg/cmd/pg/*.go test/kit/await/*.go test/kit/child/*.go test/kit/testcert/*.go test/kit/relay/*.go)
	$(GO) build -tags $(TAGS) -o $@ ./test/kit/pg/cmd/pg

.PHONY: peers
peers: tools $(BIN)/etcd $(BIN)/etcdctl $(BIN)/etcdutl $(BIN)/kine $(BIN)/versitygw ## Build the pinned peers: etcd, etcdctl, etcdutl, kine, and versitygw, an S3 server.

.PHONY: old-tools
old-tools: tools $(BIN)/etcd36/etcdctl $(BIN)/etcd35/etcdctl $(BIN)/distribution/etcdctl ## Build older versions of etcdctl and etcdutl.

.PHONY: old-etcd
old-etcd: tools $(foreach v,etcd35 etcd36,$(BIN)/$(v)/etcd $(BIN)/$(v)/etcdutl) ## Build the servers of etcd 3.5 and 3.6, and their etcdutl.

$(BIN)/etcd: test/peers/etcd/go.mod
	cd test/peers/etcd && $(GO) build -o $@ go.etcd.io/etcd/server/v3
$(BIN)/etcdctl: test/peers/etcd/go.mod
	cd test/peers/etcd && $(GO) build -o $@ go.etcd.io/etcd/etcdctl/v3
$(BIN)/etcdutl: test/peers/etcd/go.mod
	cd test/peers/etcd && $(GO) build -o $@ go.etcd.io/etcd/etcdutl/v3
# Older versions of etcd and its tools.
$(BIN)/etcd3%/etcd: test/peers/etcd3%/go.mod
	cd $(<D) && $(GO) build -o $@ go.etcd.io/etcd/server/v3
$(BIN)/etcd3%/etcdctl $(BIN)/etcd3%/etcdutl: test/peers/etcd3%/go.mod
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

# Root runs PostgreSQL as another user, who may not be allowed to enter this repository.
NEWEST_POSTGRES ?= /var/tmp/keelson-newest-postgres-$(shell id -u)

.PHONY: newest-postgres
newest-postgres: ## Install the newest PostgreSQL from conda-forge in NEWEST_POSTGRES, if it is missing. Delete that directory to get a later version. Needs micromamba.
	@test/tools/newest-postgres $(NEWEST_POSTGRES)

.PHONY: pgpool
pgpool: ## Install PostgreSQL, pgbouncer and Pgpool-II for the tests, if they are missing.
	@test/tools/postgres pgpool

.PHONY: mariadb
mariadb: ## Install MariaDB's server for the tests of keelson migrate, if it is missing.
	@test/tools/mariadb

.PHONY: system-sqlite
system-sqlite: tools ## Install SQLite's headers if they are missing, and compile the driver's tests against them.
	@echo '#include <sqlite3.h>' | $$($(GO) env CC) -E - >/dev/null 2>&1 || .ci/packages libsqlite3-dev
	$(EXPORT) -tags $(TAGS),libsqlite3 ./drivers/sqlite

.PHONY: node
node: ## Install the packages of the JavaScript client for test-javascript. Needs Node.js 26 or later.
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

.PHONY: nfpm
nfpm: $(BIN)/nfpm ## Build the pinned nfpm, which writes the .deb and the .rpm.

$(BIN)/nfpm: deploy/tools/nfpm/go.mod
	cd deploy/tools/nfpm && $(GO) build -o $@ github.com/goreleaser/nfpm/v2/cmd/nfpm

.PHONY: sbom
sbom: $(BIN)/sbom ## Build the program that writes a release's SBOM.

$(BIN)/sbom: $(wildcard deploy/tools/sbom/*)
	cd deploy/tools/sbom && $(GO) build -o $@ .

.PHONY: package-readers
package-readers: ## Install ip, rpm and mandoc for test-release, if they are missing.
	@command -v ip >/dev/null || .ci/packages
	@for program in rpm mandoc; do command -v $$program >/dev/null || .ci/packages $$program || exit; done

.PHONY: systemd
systemd: ## Install ip and systemd for test-machines, if they are missing.
	@command -v ip >/dev/null || .ci/packages
	@[ -x /lib/systemd/systemd ] || .ci/packages systemd

.PHONY: image-readers
image-readers: $(BIN)/containerd $(BIN)/ctr $(BIN)/umoci ## Get containerd and umoci from the distribution's packages, for test-release.

$(BIN)/containerd $(BIN)/ctr: test/tools/unpack
	test/tools/unpack containerd $@ https://containerd.io/downloads/
$(BIN)/umoci: test/tools/unpack
	test/tools/unpack umoci $@ https://github.com/opencontainers/umoci/releases
