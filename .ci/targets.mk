# The targets that are rarely needed. The Makefile includes this file, and `make help-all` lists them.

##@ Development

## Check the doc comments
check-docs:
	@# The internal libraries have `doc = false`, so their comments are only checked when they are selected explicitly. With the
	@# variables that `cargo clippy` sets, Cargo reuses its results instead of checking every crate again.
	RUSTC_WORKSPACE_WRAPPER="$$(rustc --print sysroot)/bin/clippy-driver" CLIPPY_ARGS= \
	  RUSTDOCFLAGS="-D warnings" cargo doc --no-deps --document-private-items --lib --bin 'remuda-*'

## Type-check the client-only command for macOS
check-macos:
	.ci/deps macos
	.ci/macos

## Write the golden log that later releases must replay; once per release
golden:
	REMUDA_WRITE_GOLDEN=1 cargo test --test properties golden

## Install the build dependencies, and download or compile RocksDB (REMUDA_ROCKSDB=source or prebuilt)
deps:
	@.ci/deps

## Upgrade, repair, resize, move and restore a cluster under load
demo-operations: deps
	.ci/releases
	cargo build --bin remuda --bin remuda-supervisor --bin remuda-demo
	"$(TARGET)/debug/remuda-demo" operate "$$(.ci/releases find)"

##@ Longer tests

## Run in full what CI only samples: all seeds, slow cluster tests, the console, runners and dirty jobs; as root
test-long:
	.ci/deps integration
	.ci/releases
	.ci/test seeds
	REMUDA_SEEDS=500 cargo test --test scaling
	REMUDA_SEEDS=10 cargo test --test cli-scripts random_settings_and_faults
	.ci/test chaos --minimum-calls
	packaging/load "$(TARGET)/debug" 1 >/dev/null
	REMUDA_SEEDS=500 REMUDA_TEST_EXECUTABLE="$$(realpath "$(TARGET)")/debug/remuda" tests/results/test
	for route in direct passthrough terminating forwarded proxy; do \
	  REMUDA_TEST_EXECUTABLE="$$(realpath "$(TARGET)")/debug/remuda" tests/relay/test --route $$route || exit; done
	$(MAKE) --keep-going test-clusters test-runners test-cleanup test-console

## Run every cluster test, including the slow ones
test-clusters:
	.ci/deps integration
	cargo build --profile test --workspace --test cluster --test cli --test cli-scripts --bin remuda --bin remuda-supervisor
	REMUDA_TEST_TARGET="$$(realpath "$(TARGET)")/debug" cargo test --workspace --no-fail-fast --test cluster --test cli --test cli-scripts -- \
	  --include-ignored --skip given_to_two --skip planted_host_bug

## Test the upgrade from the previous release, and every release's data (REMUDA_RELEASES names the executables)
test-upgrades:
	.ci/deps integration
	.ci/releases
	cargo build --profile test --workspace --test cluster --bin remuda --bin remuda-supervisor
	REMUDA_TEST_TARGET="$$(realpath "$(TARGET)")/debug" cargo test --workspace --test cluster upgrade:: -- --include-ignored

## Run every kind of dirty job on every kind of agent; as root (KIND=, AGENT=fresh)
test-cleanup:
	.ci/deps system
	cargo build --profile test --workspace --test cleanup --bin remuda --bin remuda-supervisor
	cargo test --workspace --test cleanup -- --ignored --nocapture

## Run the agent's unit and the cleaning tests under systemd with cgroup v2, in QEMU; as root (ONLY='TEST TEST')
test-vm:
	.ci/deps integration
	.ci/deps vm
	cargo build --profile test --workspace --test cleanup --bin remuda --bin remuda-supervisor
	tests/vm/test "$(TARGET)/debug" \
	  "$$(cargo test --workspace --test cleanup --no-run --message-format=json | jq -r 'select(.profile.test).executable')" $(ONLY)

## Test the console in Chromium, with failures and 10,000 workers (SECONDS=600, SHOTS=DIR)
test-console: SECONDS ?= 600
test-console:
	.ci/deps integration
	cargo build --profile test --workspace --bin remuda --bin remuda-supervisor
	REMUDA_CONSOLE_SECONDS=$(SECONDS) REMUDA_TEST_EXECUTABLE="$$(realpath "$(TARGET)")/debug/remuda" \
	  tests/console/$(if $(SHOTS),shots "$$(realpath -m "$(SHOTS)")",test)

## Run every CI runner test, then measure how soon a job starts
test-runners:
	.ci/deps integration
	.ci/deps deployments
	cargo build --profile test --workspace --bin remuda --bin remuda-supervisor
	REMUDA_TEST_EXECUTABLE="$$(realpath "$(TARGET)")/debug/remuda" tests/runners/test -n 4 -m 'not release'
	PYTHONPATH=cluster/testbed/python "$${XDG_CACHE_HOME:-$$HOME/.cache}/remuda/tools/bin/python" -B tests/runners/latency.py "$(TARGET)/debug/remuda"

## Run Docker, Podman and PostgreSQL in fresh roots, then compare with Podman; as root
test-roots:
	.ci/deps integration
	.ci/deps roots
	cargo build --profile test --workspace --test cli-scripts --bin remuda --bin remuda-supervisor
	REMUDA_TEST_TARGET="$$(realpath "$(TARGET)")/debug" cargo test --workspace --test cli-scripts roots/ -- --ignored
	cargo build --release --bin remuda --bin remuda-supervisor
	cluster/bench/roots "$(TARGET)/release"
	cluster/bench/images "$(TARGET)/release"

## Run the release workflow on a local Gitea; as root
test-release:
	.ci/deps integration
	cargo build --profile test --workspace --bin remuda --bin remuda-supervisor
	REMUDA_TEST_EXECUTABLE="$$(realpath "$(TARGET)")/debug/remuda" tests/runners/test -m release --capture no

## Install, upgrade and remove the package on machines that boot systemd; as root (SUITE=trixie)
test-package: package
	.ci/deps package-test
	.ci/releases
	SUITE=$(SUITE) tests/package/test "$(TARGET)/package"
	src/clients/python/versions

## Build the image, and run the Compose file and managed hosts with Podman; as root
test-containers: package
	.ci/deps container-test
	packaging/test-containers "$(TARGET)/package" $(SUITE)

## Follow the manual on a real Kubernetes, with faults; as root (EXECUTABLES=DIR, ONLY=PATTERN)
test-kubernetes: package
	.ci/deps kubernetes
	.ci/releases
	tests/kubernetes/test "$(TARGET)/package" -k '$(ONLY)'

## Validate the Prometheus, Kubernetes, Compose, systemd and workflow files
test-deployments:
	.ci/deps deployments
	.ci/deployments

## Check that the tests notice mutations of the registry
test-mutants:
	.ci/deps mutants
	.ci/mutants judge

## Check that the tests notice a broken safety rule of the Raft layer or of backups (ONLY='NAME NAME')
test-raft-mutants: deps
	.ci/raft-mutants $(ONLY)

## Fuzz receipts and directory deletion (SECONDS=600 each, SEED=)
fuzz: SECONDS ?= 600
fuzz: SEED ?= $(shell date +%s)
fuzz:
	.ci/deps system
	REMUDA_FUZZ_SECONDS=$(SECONDS) REMUDA_FUZZ_SEED=$(SEED) cargo test --workspace --lib -- --ignored --nocapture for_long

## Run the same fuzzers with coverage guidance (SECONDS=600 each)
fuzz-guided: SECONDS ?= 600
fuzz-guided:
	.ci/deps system
	SECONDS_EACH=$(SECONDS) .ci/guided

##@ Chaos tests; as root

## Inject faults for hours; resumes after an interruption (RUNS='member=2', BESIDE=2 at a time)
chaos-soak: RUNS ?= member=2 upgrade=1 restore=1
chaos-soak: BESIDE ?= 2
chaos-soak:
	.ci/deps system
	.ci/releases
	cargo build --profile soak --workspace --bin remuda-jepsen --bin remuda --bin remuda-supervisor
	REMUDA_EARLIER="$$(.ci/releases find)/remuda" "$(TARGET)/soak/remuda-jepsen" hours $(RUNS) \
	  --side-by-side $(BESIDE) --store "$(TARGET)/hours/$$(sha256sum <"$(TARGET)/soak/remuda" | cut -c 1-12)"

## Check that the harness catches the bugs of jepsen/bugs.toml; resumes (ONLY=NAME,NAME)
chaos-bugs:
	.ci/deps system
	.ci/releases
	.ci/mutants bugs
	cargo build --profile test --workspace --test cluster --test cli
	REMUDA_TEST_TARGET="$$(realpath "$(TARGET)")/mutants/build/debug" cargo test --workspace --test cluster -- --ignored given_to_two
	REMUDA_TEST_TARGET="$$(realpath "$(TARGET)")/mutants/build/debug" cargo test --workspace --test cli -- --ignored planted_host_bug
	REMUDA_EARLIER="$$(.ci/releases find)/remuda" "$(TARGET)/mutants/build/debug/remuda-jepsen" mutants \
	  $(if $(ONLY),--only $(ONLY)) --store "$(TARGET)/bugs/$$(sha256sum <"$(TARGET)/mutants/build/debug/remuda" | cut -c 1-12)"

## Show which branches of the registry's decisions a quick run executes (SEED=1)
chaos-coverage: SEED ?= 1
chaos-coverage:
	.ci/deps system
	.ci/deps coverage
	.ci/chaos-coverage --seed $(SEED)

## Run the harness against mutations that survived test-mutants (COUNT=5, SEED=1)
chaos-mutants: SEED ?= 1
chaos-mutants: COUNT ?= 5
chaos-mutants:
	.ci/deps mutants
	cargo build --profile test --workspace --bin remuda-jepsen
	.ci/mutants plant $(SEED) $(COUNT)

##@ More benchmarks; with a release build

## Time each feature through each interface, next to a baseline; as root (AREAS='files story')
bench-interfaces:
	.ci/deps system
	cargo build --release --bin remuda --bin remuda-supervisor
	cluster/interfaces/run "$(TARGET)/release" $(AREAS)

## Measure returns, failover and idle cost (FIGURES='--kills 30')
bench-returns: deps
	cargo build --release --workspace --bins
	"$(TARGET)/release/remuda-demo" figures $(FIGURES)

## Measure a million workers, 10,000 hosts and a noisy neighbor (GROWTH='--most 100000' FLEET= NEIGHBOR='--earlier d5336bda')
bench-growth: deps
	cargo build --release --workspace --bins
	"$(TARGET)/release/remuda-bench" growth $(GROWTH)
	"$(TARGET)/release/remuda-bench" fleet $(FLEET)
	"$(TARGET)/release/remuda-bench" neighbor $(NEIGHBOR)

## Measure the cost of a million finished jobs; as root
bench-jobs: deps
	cargo build --release --bin remuda --bin remuda-supervisor
	cluster/bench/jobs "$(TARGET)/release"

## Simulate what managed hosts cost in a working week
bench-hosts:
	cargo test --test scaling -- --ignored --nocapture

## Compare project sync with rsync; as root
bench-projects: deps
	cargo build --release --bin remuda --bin remuda-supervisor
	cluster/bench/projects "$(TARGET)/release"

## Compare copies through a replica's relay with direct ones
bench-relay:
	.ci/deps integration
	cargo build --release --bin remuda --bin remuda-supervisor
	REMUDA_TEST_EXECUTABLE="$$(realpath "$(TARGET)")/release/remuda" tests/relay/test bench

## Compare directory deletion with rm -rf, in memory and in the directory DISK=
bench-delete:
	.ci/deps system
	REMUDA_SPEED_FOLDER="$(DISK)" cargo test --release --workspace --lib -- --ignored --nocapture --test-threads 1 against_rm

##@ Packaging

## Build profile-guided executables in target/optimized; takes half an hour
optimized:
	.ci/deps optimized
	packaging/optimized "$(TARGET)"

.PHONY: test-long check-docs check-macos golden deps demo-operations test-clusters test-upgrades \
  test-cleanup test-vm test-console test-runners test-roots test-release test-package test-containers test-kubernetes \
  test-deployments test-mutants test-raft-mutants fuzz fuzz-guided chaos-soak chaos-bugs chaos-coverage chaos-mutants \
  bench-interfaces bench-returns bench-growth bench-jobs bench-hosts bench-projects bench-relay bench-delete optimized
