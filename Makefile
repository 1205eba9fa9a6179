# biha: `make demo` shows it, `make check` proves it, `make install` installs it.

# Looked up when first needed: `make deps` may have to install PostgreSQL first.
PG_CONFIG ?= $(shell scripts/pg-config)
CARGO     ?= $(if $(filter pg19,$(PG)),scripts/cargo-pg19,cargo)
PREFIX    ?= /usr/local
PROFILE   ?= release

# The system's PostgreSQL belongs to root, so installing into it needs sudo.
SUDO      := $(if $(filter 0,$(shell id -u)),,sudo)
TARGET    := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)
PG         = pg$(shell $(PG_CONFIG) --version | sed -E 's/^PostgreSQL ([0-9]+).*/\1/')
FEATURES   = --no-default-features --features $(PG)
# Every build for tests names all crates and an example, even if it needs only one of them. cargo then chooses the same features of
# their dependencies each time, and builds these once.
CRATES     = -p biha -p biha-core -p biha-health -p biha-io -p bihactl -p biha-cluster-tests -p biha-fuzz $(FEATURES)
BUILD      = $(CARGO) build $(CRATES) --example manual
# PostgreSQL refuses to run as root: if make runs as root, the servers run as postgres.
RUNAS      = $(if $(SUDO),,CARGO_PGRX_TEST_RUNAS=postgres CARGO_PGRX_TEST_PGDATA=$(PGTESTDIR))
PGTESTDIR := $(or $(TMPDIR),/tmp)/biha-pgrx-test

.PHONY: help
help:
	@echo 'make demo       three servers, a write load, a killed leader, a switchover'
	@echo 'make test       the tests that need no cluster'
	@echo 'make quick      before each commit: clippy, the core, the tests in the server, 25 scenarios'
	@echo 'make check      lints and tests on this PostgreSQL, and some scenarios on the newest one'
	@echo 'make check-extended  the slow scenarios and proofs that make check omits'
	@echo 'make check-assert  the scenarios on a PostgreSQL that is built with assertions'
	@echo 'make check-all  everything on PostgreSQL 15 to 19, older releases, RPM, containers, Kubernetes, backup tools, drivers'
	@echo 'make bench      the figures, beside their targets'
	@echo 'make docs       the manual as a site with search, in $(TARGET)/book'
	@echo 'make deb | rpm  a package for the PostgreSQL of $(PG_CONFIG), in $(TARGET)/deb or $(TARGET)/rpm'
	@echo 'make release    repositories for apt, in $(TARGET)/repository'
	@echo 'make install    build for that PostgreSQL and install there; bihactl to $(PREFIX)/bin'
	@echo 'make uninstall  remove both'
	@echo 'make chaos      faults of every kind and planned operations under lag, on real servers'
	@echo 'make soak       the model one fault deeper, a million simulated clusters, the scenarios with their time limits, faults on real servers for HOURS (8)'
	@echo 'make soak-boundaries  the whole matrix of WAL boundaries, on this PostgreSQL and the newest one'
	@echo 'make soak-overload  an overloaded leader for MINUTES (60), which must not be replaced'
	@echo 'make soak-timeout  full load for MINUTES (60) with the election timeout for one data center, which must cause no election'
	@echo 'make soak-fuzz  hostile bytes with libFuzzer, SOAK_SECONDS (3600) for each target'
	@echo 'make build | fmt | lint | fuzz | sql'
	@echo 'make deps | deps-tests  install what is missing to build biha, and to test it'

# Installs what is missing to build and install biha.
.PHONY: deps
deps:
	@PG_CONFIG=$(PG_CONFIG) scripts/deps

# Installs that, and what the tests with real servers need.
.PHONY: deps-servers
deps-servers:
	@PG_CONFIG=$(PG_CONFIG) scripts/deps servers

# Installs what `make check` needs.
.PHONY: deps-tests
deps-tests:
	@PG_CONFIG=$(PG_CONFIG) scripts/deps tests

# Installs that, and rpmbuild and podman.
.PHONY: deps-all
deps-all:
	@PG_CONFIG=$(PG_CONFIG) scripts/deps all

# In a build for users, which has no configuration of pgrx, this variable tells it where PostgreSQL is.
FOR_PG     = PGRX_PG_CONFIG_PATH="$$(command -v $(PG_CONFIG))"
BUILT      = $(TARGET)/$(PROFILE:dev=debug)

.PHONY: build
build: deps
	scripts/library $(BUILT) $(PG)
	$(FOR_PG) $(CARGO) build --profile $(PROFILE) -p biha -p bihactl --lib --bin bihactl --example manual $(FEATURES)

.PHONY: install
install: build
	@$(MAKE) --no-print-directory install-built

# Installs what is in $(BUILT): the extension, and bihactl with its manual pages and completions, which the example
# "manual" writes.
.PHONY: install-built
install-built: install-extension
	$(SUDO) install -D -m 755 $(BUILT)/bihactl $(DESTDIR)$(PREFIX)/bin/bihactl
	rm -rf $(TARGET)/share
	$(EMULATOR) $(BUILT)/examples/manual $(TARGET)/share
	cd $(TARGET)/share && find . -type f -exec $(SUDO) install -D -m 644 {} $(abspath $(DESTDIR)$(PREFIX))/share/{} \;

# A server may start at any moment, so the library is replaced in one step (mv), and files that are as they should be are
# left alone (-C). A running server keeps the old library.
.PHONY: install-extension
install-extension:
	new=$(DESTDIR)$(LIBRARY).$$$$; $(SUDO) install -D -m 755 $(BUILT)/libbiha.so $$new && $(SUDO) mv -f $$new $(DESTDIR)$(LIBRARY)
	$(SUDO) install -d $(DESTDIR)$(EXTENSIONS)
	$(SUDO) install -C -m 644 biha.control sql/biha--*.sql $(DESTDIR)$(EXTENSIONS)
LIBRARY    = $(shell $(PG_CONFIG) --pkglibdir)/biha.so
EXTENSIONS = $(shell $(PG_CONFIG) --sharedir)/extension

.PHONY: uninstall
uninstall:
	$(SUDO) rm -f $(DESTDIR)$(LIBRARY) $(DESTDIR)$(EXTENSIONS)/biha.control $(DESTDIR)$(EXTENSIONS)/biha--*.sql
	$(SUDO) rm -f $(DESTDIR)$(PREFIX)/bin/bihactl $(DESTDIR)$(PREFIX)/share/man/man1/bihactl*.1 \
	    $(DESTDIR)$(PREFIX)/share/bash-completion/completions/bihactl \
	    $(DESTDIR)$(PREFIX)/share/zsh/site-functions/_bihactl \
	    $(DESTDIR)$(PREFIX)/share/fish/vendor_completions.d/bihactl.fish

# Makes the package of this version for the PostgreSQL of $(PG_CONFIG): for Debian and Ubuntu, or for systems with RPM.
.PHONY: deb rpm
deb rpm: build
	@$(MAKE) --no-print-directory $@-built

.PHONY: deb-built rpm-built
deb-built rpm-built: %-built:
	rm -rf $(TARGET)/$*
	@$(MAKE) --no-print-directory install-built SUDO= DESTDIR=$(abspath $(TARGET))/$*/root PREFIX="$$(dirname "$$($(PG_CONFIG) --bindir)")"
	CARGO=$(CARGO) PG_CONFIG=$(PG_CONFIG) scripts/$* $(TARGET)/$*/root $(TARGET)/$*
	rm -r $(TARGET)/$*/root

# Makes a repository for apt for each of these suites of Debian, which have PostgreSQL 15, 17, 18 and 19.
SUITES ?= bookworm trixie sid experimental
.PHONY: release test-release
release:
	@PG_CONFIG=$(PG_CONFIG) scripts/deps release
	PROFILE=$(PROFILE) scripts/release $(TARGET)/repository $(SUITES)

test-release: release
	scripts/test-release $(TARGET)/repository $(SUITES)

# Cross-compiles the packages for Debian 12 on arm64, in a separate system.
.PHONY: deb-arm64
deb-arm64:
	DEPS=deps scripts/with-pg bookworm env $(foreach name,DEBFULLNAME DEBEMAIL,"$(name)=$$$(name)") scripts/cross-arm64 $(PROFILE)

# Installs the packages in a container, fails over, upgrades them and removes them.
.PHONY: test-package test-deb test-rpm
test-package: test-deb test-rpm
test-rpm: deps-all
test-deb test-rpm: test-%: install-for-tests
	DPKG_DEB_COMPRESSOR_TYPE=none RPM_PAYLOAD=w0.gzdio $(MAKE) $*-built PROFILE=dev
	PG_CONFIG=$(PG_CONFIG) scripts/test-debian $(TARGET)/$*/*biha_*.$*

# Writes the SQL script of this version from what the code declares.
VERSION   := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
.PHONY: sql
sql: build-for-server-tests
	scripts/sql-script $(TARGET)/debug >$(TARGET)/declared.sql
	mv $(TARGET)/declared.sql sql/biha--$(VERSION).sql

# Builds the manual as a site with search.
.PHONY: docs
docs:
	CARGO=$(CARGO) scripts/docs

.PHONY: fmt
fmt:
	$(CARGO) fmt --all

# With the examples, cargo takes the dependencies as clippy has just checked them, and does not check them again with fewer features.
# The program bihactl has the name of its library, whose pages it would overwrite.
DOCUMENTED = --lib --examples --bin bench --bin chaos --bin demo
CLIPPY     = $(CARGO) clippy --workspace --all-targets $(FEATURES) -- -D warnings

.PHONY: lint
lint:
	$(CARGO) fmt --all -- --check
	$(CLIPPY)
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc --workspace --no-deps --document-private-items $(FEATURES) $(DOCUMENTED)
	scripts/deny bans licenses sources

.PHONY: check
check: deps-tests
	$(CARGO) fmt --all -- --check
	$(MAKE) build-tests
	$(MAKE) test-side-by-side

# For each commit: five minutes at most, once everything is built. test-server comes last because it installs another library.
.PHONY: quick
quick: deps-servers
	$(CARGO) fmt --all -- --check
	$(CLIPPY)
	$(CARGO) test $(CRATES) --test architecture --test links --test scenarios
	$(MAKE) test-cluster FILTER="$(call LISTED,quick-scenarios)"
	$(MAKE) test-server

# Runs the tests that need no cluster.
.PHONY: test
test: deps-tests
	$(MAKE) test-crates test-server

# Runs the scenarios in which versions of PostgreSQL may differ on the newest one, in a place of its own (scripts/with-pg). Only the
# extension is built for it: the scenarios and bihactl are the same for all versions.
NEWEST    := $(if $(shell command -v micromamba),18,sid)
DIFFER     = $(or $(shell scripts/version-scenarios),$(error could not list the scenarios that depend on the version)) \
             kill9_postmaster:: hint_bits_of_a_lost_commit files_of_a_lost_transaction logical_slots:: a_follower_whose_wal_is_removed \
             a_rewind_takes_wal_from_the_archive planned_changes_leave_no_commit_in_doubt wal_boundaries:: the_script_restores_every
# The PostgreSQL of conda-forge is built without systemd, and so is the one with assertions.
NO_SYSTEMD = --skip systemd_hears_of_no_stop_in_a_demotion
ON_NEWEST  = DEPS=deps-servers scripts/with-pg $(NEWEST)
.PHONY: test-newest
test-newest: install-newest
	@$(MAKE) --no-print-directory scenarios-newest

.PHONY: install-newest
install-newest:
	-$(ON_NEWEST) make install-library

.PHONY: scenarios-newest
scenarios-newest:
	@if $(ON_NEWEST) true; then \
	    DEPS=deps-servers JOBS=$(JOBS) LOGS=scenarios-newest $(SERVERS) $(call RUNNER,$(CURDIR)/scripts/with-pg $(NEWEST) scripts/test-servers) -- \
	        $(or $(FILTER),$(DIFFER) $(if $(filter sid experimental,$(NEWEST)),,$(NO_SYSTEMD))); \
	else \
	    scripts/not-run 'the tests on the newest PostgreSQL' 'it could not be installed'; fi

# The names in one of the lists of scenarios.
LISTED = $(shell grep '^[a-z]' pg_test/cluster/$(1))

# Runs the scenarios, or those of FILTER="name name", on this major version of PostgreSQL built with assertions. Those of CONSISTENT,
# which repair nodes, then run again with wal_consistency_checking. That logs a page image for each row, so they must not load in bulk.
ASSERT     = $(or $(BIHA_CACHE),/var/cache/biha-test)/postgresql-$(PG:pg%=%)-assert
CONSISTENT = $(if $(FILTER),,kill9_postmaster_fails_over current_leader_rewind prepared_transactions:: a_leader_killed_before_its_first_checkpoint hint_bits_of_a_lost_commit \
             files_of_a_lost_transaction)
ON_ASSERT  = JOBS=$(JOBS) $(SERVERS) $(call RUNNER,env PG_CONFIG=$(ASSERT)/bin/pg_config $(CURDIR)/scripts/test-servers) --
.PHONY: check-assert
check-assert: $(if $(FILTER),,deps-tests)
	@PG_CONFIG=$(PG_CONFIG) scripts/deps assert
	scripts/build-assert $(PG:pg%=%) $(ASSERT)
	$(MAKE) install-for-tests
	$(MAKE) install-extension PROFILE=dev PG_CONFIG=$(ASSERT)/bin/pg_config
	status=0; \
	LOGS=scenarios-assert $(ON_ASSERT) $(or $(FILTER),$(ORDINARY) $(NO_SYSTEMD) $(addprefix --skip ,$(call LISTED,assert-exclusions))) || status=1; \
	$(if $(CONSISTENT),BIHA_WAL_CONSISTENCY=1 LOGS=scenarios-consistency $(ON_ASSERT) $(CONSISTENT) || status=1;) \
	exit $$status

# Runs what `make check` omits in order to finish within 40 minutes.
EXTENDED = $(call LISTED,extended-scenarios)
.PHONY: check-extended
check-extended: deps-tests
	$(MAKE) releases
	$(MAKE) test-cluster FILTER="--exact $(EXTENDED)"
	$(MAKE) test-proofs

# Takes hours. On 16 without the crates' tests: they copy PostgreSQL's programs, and those of conda-forge look for their files
# where they were installed.
.PHONY: check-all
check-all: check check-extended check-assert test-upgrade test-rpm test-containers test-kubernetes test-backups test-ansible test-drivers test-poolers test-patroni test-major-upgrade
	scripts/with-pg 16 make test-server releases test-cluster
	set -e; for suite in trixie sid; do scripts/with-pg $$suite make test releases test-cluster; done
	$(MAKE) test-newest NEWEST=experimental

# Runs the crates' tests, except the proofs, the scenarios that need a cluster, and the libraries' unit tests, which test-server runs.
CRATE_TESTS = architecture links image properties scenarios wire hostile intruders network real_server configurations joining
PROOFS      = model faults replay
.PHONY: test-crates
test-crates: build-tests
	$(CARGO) test $(CRATES) $(CRATE_TESTS:%=--test %)

# Builds the programs of these tests, of the proofs and of the scenarios.
.PHONY: build-tests
build-tests:
	$(CARGO) test $(CRATES) --no-run $(patsubst %,--test %,$(CRATE_TESTS) $(PROOFS) servers)

# Builds the unit tests, and those that run in a server. So test-server, which waits for all others, has less left to build.
.PHONY: build-unit-tests
build-unit-tests:
	$(CARGO) test $(CRATES),pg_test --lib --no-run

# Checks the model, simulates some thousand clusters, and sends bytes at random.
.PHONY: test-proofs
test-proofs:
	$(CARGO) test $(CRATES) $(PROOFS:%=--test %) -- --nocapture

# The same, but the largest models have one fault instead of two, and the simulation is not tested with mutations.
LARGE_MODELS = $(addprefix safety::,shutdown missed_change unanswered_hand_over start lossless outages refused by_hand two_tails consumer referee respawn)
.PHONY: test-proofs-short
test-proofs-short:
	$(CARGO) test $(CRATES) $(PROOFS:%=--test %) -- --nocapture $(addprefix --skip ,$(LARGE_MODELS) bites:: without_each_rule)
	MODEL_DEPTH=1 $(CARGO) test $(CRATES) --test model -- --nocapture $(LARGE_MODELS)

.PHONY: test-side-by-side
test-side-by-side:
	@MAKE=$(MAKE) scripts/test-side-by-side $(TARGET) $(EXTENDED)

# Fuzzes without libFuzzer, so that no tool is needed: each target reads the corpus, and then inputs made from it
# for FUZZ_SECONDS. The inputs are the same at each run.
FUZZ_SECONDS ?= 60
.PHONY: fuzz
fuzz:
	BIHA_FUZZ_SECONDS=$(FUZZ_SECONDS) $(CARGO) test $(CRATES) --test replay -- --test-threads=2 --nocapture

# Fuzzes with libFuzzer, which looks for inputs that reach new code, for long runs. It keeps these inputs in
# fuzz/found, and those that crash a target in fuzz/artifacts.
SOAK_SECONDS ?= 3600
FUZZ_TARGETS ?= frame channel statefile history magic
.PHONY: soak-fuzz
soak-fuzz:
	@command -v c++ >/dev/null || { echo 'libFuzzer needs a C++ compiler: apt-get install g++' >&2; exit 1; }
	cargo fuzz --version || $(CARGO) install cargo-fuzz --locked
	set -e; for target in $(FUZZ_TARGETS); do \
	    mkdir -p fuzz/found/$$target; \
	    CARGO_PROFILE_RELEASE_LTO=off RUSTC_BOOTSTRAP=1 cargo fuzz run --features libfuzzer $$target fuzz/found/$$target fuzz/corpus/$$target -- \
	        -max_total_time=$(SOAK_SECONDS) -max_len=8192 -malloc_limit_mb=64 -rss_limit_mb=1024 -timeout=20; \
	done

# Runs the tests that run inside a server. pgrx-tests would have cargo-pgrx install them, a tool that takes minutes to build. So they are
# installed here, and `true` stands in for it.
.PHONY: test-server
test-server: build-for-server-tests
	@$(MAKE) --no-print-directory install-extension PROFILE=dev
	scripts/sql-script $(TARGET)/debug --with-tests >$(TARGET)/tests.sql
	$(SUDO) install -m 644 $(TARGET)/tests.sql $(EXTENSIONS)/biha--$(VERSION).sql
	rm -rf $(PGTESTDIR)
	CARGO_PGRX=true $(RUNAS) $(CARGO) test $(CRATES),pg_test --lib
	rm -rf $(PGTESTDIR)

# Builds the library with these tests, and the program that says what it declares.
.PHONY: build-for-server-tests
build-for-server-tests:
	scripts/library $(TARGET)/debug $(PG)-tests
	$(CARGO) build $(CRATES),pg_test --lib --example schema

# The cluster tests keep their files in memory if there is room: on a disk, making and removing files is half of
# their work. A disk would not find more errors, because kill -9 leaves the page cache as it is. Scenarios in which
# power is lost give the nodes file systems of their own.
TESTDIR := $(or $(BIHA_TEST_DIR),$(shell [ "$$(df --output=avail /dev/shm 2>/dev/null | tail -1)" -ge 8000000 ] && echo /dev/shm),$(or $(TMPDIR),/tmp))

# Installs biha for the tests with real servers. All tests use one profile: nothing is built twice, and overflow
# checks are on.
.PHONY: install-for-tests
install-for-tests:
	scripts/library $(TARGET)/debug $(PG)
	$(BUILD) --lib --bin bihactl
	@$(MAKE) --no-print-directory install-extension PROFILE=dev

# Installs the extension alone.
.PHONY: install-library
install-library:
	scripts/library $(TARGET)/debug $(PG)
	$(BUILD) --lib
	@$(MAKE) --no-print-directory install-extension PROFILE=dev

# Runs all scenarios but the random faults and those that need other programs, or those of FILTER="name name", several at a time.
# OMIT="name name" omits further ones. With SCENARIO="name name" it runs these one after the other, and shows all that they print.
# REPEAT=n runs each n times, several at a time.
JOBS    ?= $(shell expr 2 '*' $$(nproc))
# Under root each scenario has a /dev/shm of its own, into which only a subdirectory can be mounted (scripts/isolated).
SERVERDIR = $(if $(SUDO),$(TESTDIR),$(TESTDIR:/dev/shm=/dev/shm/biha))
UPGRADE_BINDIR ?= $(or $(BIHA_CACHE),/var/cache/biha-test)/postgresql-18/bin
SERVERS  = BIHA_TEST_DIR=$(SERVERDIR) BIHA_RELEASES=$(RELEASES) BIHA_UPGRADE_BINDIR=$(UPGRADE_BINDIR) $(CARGO) test $(CRATES) --test servers
RUNNER   = --config 'target."cfg(all())".runner = [$(patsubst %,"%"$(comma),$(1))]'
comma    = ,
ORDINARY = --skip chaos:: --skip ansible:: --skip backup_tools:: --skip drivers:: --skip patroni:: --skip poolers::
.PHONY: test-cluster
test-cluster: install-for-tests
	$(if $(if $(REPEAT),,$(SCENARIO)),$(SERVERS) $(call RUNNER,$(CURDIR)/scripts/isolated) -- --test-threads=1 --nocapture $(SCENARIO),JOBS=$(JOBS) $(SERVERS) $(call RUNNER,$(CURDIR)/scripts/test-servers) -- $(or $(SCENARIO),$(FILTER),$(ORDINARY) $(addprefix --skip ,$(OMIT))))

# Builds what that runs.
.PHONY: build-for-cluster
build-for-cluster: install-for-tests
	$(SERVERS) --no-run

# Builds the previous release from this repository's history. The scenarios of upgrades begin with it.
RELEASES ?= $(abspath $(TARGET))/releases
BUILD_RELEASES = while read -r version commit; do PG_CONFIG=$(PG_CONFIG) scripts/build-release $$commit $(RELEASES)/$$version || exit; done
.PHONY: previous-release
previous-release:
	tail -n 1 RELEASES | $(BUILD_RELEASES)

# Builds all earlier releases.
.PHONY: releases
releases:
	grep -v '^#' RELEASES | $(BUILD_RELEASES)

.PHONY: test-upgrade
test-upgrade: releases
	$(MAKE) test-cluster SCENARIO="upgrade:: --skip major_upgrade::"

# Tests Debian's clusters under systemd, in a container. Where that is not possible, it says so.
.PHONY: test-debian
test-debian: install-for-tests
	PG_CONFIG=$(PG_CONFIG) BIHA_UPGRADE_BINDIR=$(UPGRADE_BINDIR) scripts/test-debian $(TARGET)/debug/bihactl

# Builds the Dockerfile, starts three containers with examples/compose.yaml, and stops, kills and loses them. Where that is not possible,
# it says so. With PACKAGE=FILE.deb the image gets that package, and nothing is compiled.
.PHONY: test-containers
test-containers: deps-all
	BIHA_TEST_DIR=$(TESTDIR) PROFILE=dev scripts/test-containers $(PACKAGE)

# The same with examples/kubernetes.yaml and the Helm chart, on a Kubernetes of three nodes that it starts here.
.PHONY: test-kubernetes
test-kubernetes: deps-all
	BIHA_TEST_DIR=$(TESTDIR) PROFILE=dev scripts/test-kubernetes $(PACKAGE)

# Measures how long clients of that Kubernetes cannot write, FIGURES times for each kind of fault. Nothing else should run beside it.
.PHONY: bench-kubernetes
bench-kubernetes: deps-all
	FIGURES=$(or $(FIGURES),5) BIHA_TEST_DIR=$(TESTDIR) PROFILE=release scripts/test-kubernetes $(PACKAGE)

# Backs clusters up with Barman and pgBackRest as the documentation says, and restores them after changes of leader.
.PHONY: test-backups
test-backups: export BARMAN := $(abspath $(TARGET))/barman/bin/barman
test-backups:
	@PG_CONFIG=$(PG_CONFIG) scripts/deps backups
	$(MAKE) test-cluster SCENARIO=backup_tools::

# Runs the playbook of examples/ansible with ansible-core, of PyPI.
.PHONY: test-ansible
test-ansible: export ANSIBLE_PLAYBOOK := $(abspath $(TARGET))/ansible/bin/ansible-playbook
test-ansible:
	@PG_CONFIG=$(PG_CONFIG) scripts/deps ansible
	$(MAKE) test-cluster SCENARIO=ansible::

# Runs each driver of docs/drivers.md through changes of leader, with the text that bihactl prints for it.
.PHONY: test-drivers
test-drivers: export BIHA_DRIVERS := $(abspath $(TARGET))/drivers
test-drivers:
	@PG_CONFIG=$(PG_CONFIG) scripts/deps drivers
	$(MAKE) test-cluster SCENARIO=drivers::

# Runs psycopg and asyncpg, of PyPI, through switchovers behind a current PgBouncer. With BIHA_LONG=1 there are 100 switchovers.
.PHONY: test-poolers
test-poolers: export BIHA_POOLER_TOOLS := $(or $(BIHA_CACHE),/var/cache/biha-test)/poolers
test-poolers: deps-tests
	@PG_CONFIG=$(PG_CONFIG) scripts/deps poolers
	scripts/pooler-tools $(BIHA_POOLER_TOOLS)
	$(MAKE) test-cluster FILTER=poolers::

# Types docs/patroni-migration.md with Patroni, of PyPI, etcd and HAProxy. With BIHA_LONG=1 a minute passes between two commands.
.PHONY: test-patroni
test-patroni: export BIHA_PATRONI := $(or $(BIHA_CACHE),/var/cache/biha-test)/patroni
test-patroni:
	@PG_CONFIG=$(PG_CONFIG) scripts/deps patroni
	$(MAKE) test-cluster FILTER=patroni::

# Types docs/manual-major-upgrade.md, from PostgreSQL 16 to 18, both of conda-forge.
.PHONY: test-major-upgrade
test-major-upgrade:
	DEPS=deps-servers scripts/with-pg 18 make install-library
	BIHA_NEW_BINDIR=$(or $(BIHA_CACHE),/var/cache/biha-test)/postgresql-18/bin DEPS=deps-servers \
	    scripts/with-pg 16 make test-cluster SCENARIO=major_upgrade::

# Measures the pause of `bihactl upgrade` on a disk, with GIGABYTES (1) of data on each node. Nothing else should run beside it.
.PHONY: bench-upgrade
bench-upgrade: install-newest
	$(MAKE) test-cluster BIHA_TEST_DIR=$(or $(TMPDIR),/tmp) SCENARIO="--ignored in_place_upgrade::"

# Causes random faults of every kind on real servers. SEED= repeats a run, FAULTS= is their number, and PLANNED= is the number
# of planned operations under lag.
.PHONY: chaos
chaos:
	$(MAKE) test-cluster SCENARIO=chaos::

# Causes faults on real servers for hours, in rounds with one seed each. Ends with a report.
HOURS ?= 8
.PHONY: soak-chaos
soak-chaos: deps-tests
	@$(MAKE) --no-print-directory install-for-tests
	$(BUILD) --bin chaos
	BIHA_TEST_DIR=$(SERVERDIR) scripts/isolated $(TARGET)/debug/chaos --hours $(HOURS) $(if $(SEED),--seed $(SEED))

# Simulates a million clusters, and 100,000 clusters whose quorums change. This takes some 40 minutes on two
# cores. FIRST=1000000 takes the next million seeds.
SEEDS ?= 1000000
FIRST ?= 0
SOAK_SIM = FIRST=$(FIRST) $(CARGO) test --profile soak -p biha-core --test faults -- --nocapture
.PHONY: soak-sim
soak-sim:
	SEEDS=$(SEEDS) $(SOAK_SIM) safety_under
	SEEDS=$$(($(SEEDS) / 10)) $(SOAK_SIM) safety_while safety_after safety_in safety_of own_settings a_leader_whatever

# Checks every scenario of the model with one fault more than `make check`, each for MODEL_SECONDS at most.
MODEL_DEPTH   ?= 3
MODEL_SECONDS ?= 600
.PHONY: soak-model
soak-model:
	MODEL_DEPTH=$(MODEL_DEPTH) MODEL_SECONDS=$(MODEL_SECONDS) MODEL_THREADS=$(shell nproc) \
	    $(CARGO) test --profile soak -p biha-core --test model safety -- --test-threads=1 --nocapture

# Runs the scenarios one at a time with their limits on times and on lost rows. Nothing else may run on the machine.
.PHONY: soak-scenarios
soak-scenarios: deps-tests releases
	BIHA_LONG=1 $(MAKE) test-cluster JOBS=1

# Runs every case of the matrix of WAL boundaries, or those with CASES in their names, on this PostgreSQL and on the newest one.
.PHONY: soak-boundaries
soak-boundaries: deps-servers
	$(MAKE) -k test-cluster test-newest FILTER="--ignored wal_boundaries::"

# Overloads a leader for MINUTES (60). The probe must raise no alarm.
.PHONY: soak-overload
soak-overload: deps-servers
	$(MAKE) test-cluster SCENARIO="--ignored an_hour_of_overload"

# Runs pgbench for MINUTES (60) with the election timeout for a single data center. There must be no election.
.PHONY: soak-timeout
soak-timeout: deps-servers
	$(MAKE) test-cluster SCENARIO="--ignored an_hour_of_full_load"

.PHONY: soak
soak: soak-model soak-sim soak-scenarios soak-boundaries soak-overload soak-timeout soak-chaos

.PHONY: bench
bench: deps-tests install
	$(CARGO) run --release -p biha-cluster-tests --bin bench -- $(BENCH)

.PHONY: demo
demo: deps
	$(FOR_PG) $(CARGO) build --profile demo -p biha -p bihactl -p biha-cluster-tests --lib --bin bihactl --bin demo $(FEATURES)
	@PG_CONFIG=$(PG_CONFIG) scripts/demo $(abspath $(TARGET))/demo

# Looks for security advisories, other licences and banned crates among the dependencies.
.PHONY: deny
deny:
	scripts/deny
