# Two commands matter: `make demo` and `make test`.

TARGET := $(or $(CARGO_TARGET_DIR),target)

.PHONY: demo operate test dirt clusters upgrades console runners release-test fuzz guided bugs mutants survivors hours speed projects jobs roots check fix golden reference figures bench growth optimized package package-test container-test deployments deps

## The main job: three replicas, four workers, a leader killed in the middle of a return.
demo: deps
	@[ -e "$(TARGET)/debug/remuda-demo" ] || echo "The first build compiles RocksDB and all crates, which takes 7 minutes on 2 cores, and more on slow ones; later ones take seconds."
	cargo build
	"$(TARGET)/debug/remuda-demo"

## Years of operation in some minutes: an upgrade from an earlier release, a lost disk, five replicas and three again, new
## addresses, a backup, and its restore after everything was destroyed, all under load.
operate: deps
	.ci/releases
	cargo build
	"$(TARGET)/debug/remuda-demo" operate "$$(.ci/releases find 23df20b)"

## The tests; prints the seconds of each part.
test:
	.ci/deps check
	.ci/test

## Every kind of dirty job, on every agent; `make test` has a sample of them. As root. KIND=... takes those with this in
## their names, AGENT=fresh only the agent whose jobs have a fresh root.
dirt:
	.ci/deps check
	cargo build --profile test --workspace --test dirt --bin remuda --bin remuda-supervisor
	cargo test --workspace --test dirt -- --ignored --nocapture

## Every test with a real cluster; `make test` leaves out some that mostly wait.
clusters:
	.ci/deps check
	cargo build --profile test --workspace --test cluster --test everyday --bin remuda --bin remuda-supervisor
	REMUDA_TEST_TARGET="$$(realpath "$(TARGET)")/debug" cargo test --workspace --test cluster --test everyday -- --include-ignored \
	  --skip given_to_two

## Upgrades from earlier releases, whose executables are taken from the folder REMUDA_RELEASES, or built where they are missing.
## `make test` has the first of these tests.
upgrades:
	.ci/deps check
	.ci/releases
	cargo build --profile test --workspace --test cluster --bin remuda --bin remuda-supervisor
	REMUDA_TEST_TARGET="$$(realpath "$(TARGET)")/debug" cargo test --workspace --test cluster upgrade:: -- --include-ignored

## The console in a real browser: leaders that fail, many tabs, and 10,000 workers for SECONDS, ten minutes unless said otherwise.
## `make test` has the first of these tests. With SHOTS=FOLDER pictures of every page, light and dark, for a desk and for a phone.
console: SECONDS ?= 600
console:
	.ci/deps check
	cargo build --profile test --workspace --bin remuda --bin remuda-supervisor
	REMUDA_CONSOLE_SECONDS=$(SECONDS) REMUDA_TEST_EXECUTABLE="$$(realpath "$(TARGET)")/debug/remuda" \
	  tests/console/$(if $(SHOTS),shots "$$(realpath -m "$(SHOTS)")",test)

## The jobs of a real Gitea and of stand-ins for other CI systems; `make test` has most of these tests. Then how soon a job starts.
runners:
	.ci/deps check
	.ci/deps deployments
	cargo build --profile test --workspace --bin remuda --bin remuda-supervisor
	REMUDA_TEST_EXECUTABLE="$$(realpath "$(TARGET)")/debug/remuda" tests/runners/test -n 4 -m 'not release'
	PYTHONPATH=tests/console python3 -B tests/runners/latency.py "$(TARGET)/debug/remuda"

## The committed .github/workflows/release.yml on Gitea, through `remuda runners` and in a fresh root. As root.
release-test:
	.ci/deps check
	cargo build --profile test --workspace --bin remuda --bin remuda-supervisor
	REMUDA_TEST_EXECUTABLE="$$(realpath "$(TARGET)")/debug/remuda" tests/runners/test -m release --capture no

## Spoilt receipts against the registry, and folders that are changed while they are walked: SECONDS of each, ten minutes
## unless said otherwise, from SEED on. `make test` has a sample of both.
fuzz: SECONDS ?= 600
fuzz: SEED ?= $(shell date +%s)
fuzz:
	.ci/deps check
	REMUDA_FUZZ_SECONDS=$(SECONDS) REMUDA_FUZZ_SEED=$(SEED) cargo test --workspace --lib -- --ignored --nocapture for_long

## The same two under an engine that goes on from what has reached new code: SECONDS of each. It is built separately.
guided: SECONDS ?= 600
guided:
	.ci/deps check
	SECONDS_EACH=$(SECONDS) .ci/guided

## The bugs of jepsen/bugs.toml, planted in a copy of the sources: one chaos run for each, and which judge finds it. It goes on
## where it was broken off. ONLY=NAME,NAME takes some. As root.
bugs:
	.ci/deps check
	.ci/releases
	.ci/mutants bugs
	cargo build --profile test --workspace --test cluster --bin remuda-jepsen
	REMUDA_TEST_TARGET="$$(realpath "$(TARGET)")/mutants/build/debug" cargo test --workspace --test cluster -- --ignored given_to_two
	REMUDA_EARLIER="$$(.ci/releases find 23df20b)/remuda" "$(TARGET)/debug/remuda-jepsen" mutants $(if $(ONLY),--only $(ONLY)) \
	  --remuda "$(TARGET)/mutants/build/debug/remuda" --store "$(TARGET)/bugs/$$(sha256sum <"$(TARGET)/mutants/build/debug/remuda" | cut -c 1-12)"

## Changes the registry's decisions in one place at a time, and names each change that neither its tests nor the simulation
## notice. After a new test it tries only those again that were let pass.
mutants:
	.ci/deps mutants
	.ci/mutants judge

## COUNT of these changes, drawn by SEED, in a quick chaos run each. As root.
survivors: SEED ?= 1
survivors: COUNT ?= 5
survivors:
	.ci/deps mutants
	cargo build --profile test --workspace --bin remuda-jepsen
	.ci/mutants plant $(SEED) $(COUNT)

## Hours of faults by family, in chaos runs of which BESIDE go on at a time. It goes on where it was broken off, and begins anew
## with another build. As root.
hours: RUNS ?= member=2 upgrade=1 restore=1
hours: BESIDE ?= 2
hours:
	.ci/deps check
	.ci/releases
	cargo build --profile soak --workspace --bin remuda-jepsen --bin remuda --bin remuda-supervisor
	REMUDA_EARLIER="$$(.ci/releases find 23df20b)/remuda" "$(TARGET)/soak/remuda-jepsen" hours $(RUNS) \
	  --side-by-side $(BESIDE) --store "$(TARGET)/hours/$$(sha256sum <"$(TARGET)/soak/remuda" | cut -c 1-12)"

## The walker against `rm -rf` on 100,000 files: in memory, and on disk, in the folder DISK.
speed:
	.ci/deps check
	REMUDA_SPEED_FOLDER="$(DISK)" cargo test --release --workspace --lib -- --ignored --nocapture --test-threads 1 against_rm

## `remuda run .` beside rsync, for projects of 20 and of 50,000 files, from a release build. As root; needs rsync.
projects: deps
	cargo build --release --bin remuda --bin remuda-supervisor
	cluster/bench/projects "$(TARGET)/release"

## What a million ended jobs cost replicas, and how long `remuda jobs` takes then, from a release build. As root.
jobs: deps
	cargo build --release --bin remuda --bin remuda-supervisor
	cluster/bench/jobs "$(TARGET)/release"

## Docker, Podman, PostgreSQL, sudo and gdb in fresh roots; then what these cost beside `podman run --rm`, from a release build. As root.
roots:
	.ci/deps check
	.ci/deps roots
	cargo build --profile test --workspace --test everyday --bin remuda --bin remuda-supervisor
	REMUDA_TEST_TARGET="$$(realpath "$(TARGET)")/debug" cargo test --workspace --test everyday roots:: -- --ignored
	cargo build --release --bin remuda --bin remuda-supervisor
	cluster/bench/roots "$(TARGET)/release"

## Format, lints, protocol and docs; changes nothing.
check:
	.ci/deps check
	@if git --no-pager grep -nE '^(<{7}|>{7}) '; then echo "error: these lines are left of a merge" >&2; exit 1; fi
	cargo fmt --all --check
	cargo clippy --workspace --all-targets -- -D warnings
	@# As in releases, which have no failpoints.
	CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false cargo clippy --workspace -- -D warnings
	"$${XDG_CACHE_HOME:-$$HOME/.cache}/remuda/tools/bin/buf" lint
	"$${XDG_CACHE_HOME:-$$HOME/.cache}/remuda/tools/bin/buf" format --diff --exit-code
	.ci/protocol
	src/clients/python/check
	src/server/console/check
	RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --document-private-items

## Puts right what can be put right by machine.
fix:
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

## Writes the log that later releases must replay to the same digests; once per release, before its tag.
golden:
	REMUDA_WRITE_GOLDEN=1 cargo test --package remuda-registry --test properties golden

## The pages of docs/reference/, from the code; `make test` fails when they are old.
reference: deps
	cargo build --workspace --bins
	"$(TARGET)/debug/remuda" generate reference docs/reference

## Returns, failover, idle cost and unread logs, from a release build. Takes about a quarter of an hour.
## FIGURES="--kills 30" kills fewer leaders than a hundred.
figures: deps
	cargo build --release --workspace --bins
	"$(TARGET)/release/remuda-demo" figures $(FIGURES)

## Remuda beside etcd, PostgreSQL and an echo, from a release build. A run that was broken
## off goes on. BENCH=... passes words on: --secure measures what TLS and accounts cost, and
## "--earlier 23df20b" adds an earlier release.
bench: deps
	cargo build --release --workspace --bins
	"$(TARGET)/release/remuda-bench" $(BENCH)

## What more workers, agents, watchers and waiting clients cost, up to a million workers.
## It goes on where it was broken off. GROWTH="--most 100000" leaves out what is larger.
growth: deps
	cargo build --release --workspace --bins
	"$(TARGET)/release/remuda-bench" growth $(GROWTH)

## Executables that are compiled for what clusters do: release builds that take a quarter less processor time, and half an hour to build.
## `make package EXECUTABLES=target/optimized` packs them.
optimized:
	.ci/deps optimized
	packaging/optimized "$(TARGET)"

## A Debian package and a tar archive in a folder that it prints. EXECUTABLES=FOLDER packs those instead of a release build.
package:
	.ci/deps package
	$(if $(EXECUTABLES),,cargo build --release --bins)
	packaging/build "$(or $(EXECUTABLES),$(TARGET)/release)" "$(TARGET)/package"

## Installs, upgrades and removes the package on an empty Debian, under a systemd of its own. As root.
## SUITE=trixie takes another release than this machine's. Then the Python package, under each Python that this machine has.
package-test: package
	.ci/deps package-test
	packaging/test "$(TARGET)/package" $(SUITE)
	src/clients/python/versions

## Makes the image on an empty Debian, and starts cluster/compose.yml and the pods of cluster/k8s with Podman. As root. No registry
## of images is asked, and nothing is left.
container-test: package
	.ci/deps container-test
	packaging/test-containers "$(TARGET)/package" $(SUITE)

## The files for Prometheus, Kubernetes, Compose and systemd, judged by the tools and schemas of each. Starts nothing.
deployments:
	.ci/deps deployments
	.ci/deployments

deps:
	@.ci/deps
