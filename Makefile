# biha: `make demo` shows it, `make check` tests it, `make install` installs it.

.PHONY: help
help:
	@echo 'make demo        three temporary nodes, a failover and a switchover'
	@echo 'make check       the main tests, on a private copy of PostgreSQL; needs no root'
	@echo 'make check-full  also the lints, all scenarios, the newest PostgreSQL, earlier releases and the package'
	@echo 'make test        the tests that need no cluster; SCENARIO="name ..." runs scenarios, EXTRA="suite ..." external suites'
	@echo 'make lint | fmt  check or format the code'
	@echo 'make chaos       random faults on real servers; MINUTES=20 judges only safety, and ends in that time'
	@echo 'make soak        tests that take hours; SOAK="name ..." selects some'
	@echo 'make bench       the benchmarks, beside their targets and the previous release'
	@echo 'make docs        the manual as a site with search, in target/book'
	@echo 'make deb | rpm   a package, in target/deb or target/rpm'
	@echo 'make install     build and install the extension, and bihactl into $(PREFIX)/bin'
	@echo 'make uninstall   remove both'
	@echo 'PG_CONFIG=/path/to/pg_config selects a PostgreSQL. CONTRIBUTING.md has the details.'

# This is looked up at each use, because `make deps` may have to install PostgreSQL first.
PG_CONFIG ?= $(shell scripts/build/pg-config)
# A new value makes pgrx generate its bindings again. This value is the same in every checkout, so the cached bindings remain valid.
PGRX_PG_CONFIG_PATH ?= $(shell scripts/build/pgrx-pg-config $(PG_CONFIG))
PG         = pg$(shell $(PG_CONFIG) --version 2>/dev/null | sed -E 's/^PostgreSQL ([0-9]+).*/\1/')
CARGO     ?= cargo
VERSION    = $(shell sed -n "s/^default_version = '\(.*\)'/\1/p" biha.control)
PREFIX    ?= /usr/local
PROFILE   ?= release
TARGET    := $(abspath $(or $(CARGO_TARGET_DIR),target))
BUILT      = $(TARGET)/$(PROFILE:dev=debug)
FEATURES   = --no-default-features --features $(PG)
export PGRX_PG_CONFIG_PATH
MAKEFLAGS += --no-print-directory

# Installs what is missing to build biha.
.PHONY: deps
deps:
	@PG_CONFIG=$(PG_CONFIG) scripts/build/deps

## Building and installing

.PHONY: build
build: deps
	scripts/build/library $(BUILT) $(PG) $(CARGO) build --profile $(PROFILE) -p biha -p bihactl --lib --bin bihactl --example manual $(FEATURES)

.PHONY: install
install: build
	@$(MAKE) install-built

# The system's PostgreSQL belongs to root.
SUDO      := $(if $(filter 0,$(shell id -u)),,sudo)
LIBRARIES  = $(DESTDIR)$(shell $(PG_CONFIG) --pkglibdir)
EXTENSIONS = $(DESTDIR)$(shell $(PG_CONFIG) --sharedir)/extension
PACKAGES  ?= $(TARGET)

# Installs what is in $(BUILT): the extension, and bihactl with its manual pages and completions, which the example "manual" writes.
.PHONY: install-built
install-built:
	$(SUDO) scripts/build/install-program $(BUILT)/libbiha.so $(LIBRARIES)/biha.so
	$(SUDO) install -d $(EXTENSIONS)
	$(SUDO) install -C -m 644 biha.control sql/biha--*.sql $(EXTENSIONS)
	$(SUDO) scripts/build/install-program $(BUILT)/bihactl $(DESTDIR)$(PREFIX)/bin/bihactl
	rm -rf $(PACKAGES)/share
	$(EMULATOR) $(BUILT)/examples/manual $(PACKAGES)/share
	cd $(PACKAGES)/share && find . -type f -exec $(SUDO) install -D -m 644 {} $(abspath $(DESTDIR)$(PREFIX))/share/{} \;

.PHONY: uninstall
uninstall:
	$(SUDO) rm -f $(LIBRARIES)/biha.so $(LIBRARIES)/.debug/biha.so.debug $(EXTENSIONS)/biha.control $(EXTENSIONS)/biha--*.sql
	$(SUDO) rm -f $(addprefix $(DESTDIR)$(PREFIX)/,bin/bihactl bin/.debug/bihactl.debug share/man/man1/bihactl*.1 \
	    share/bash-completion/completions/bihactl share/zsh/site-functions/_bihactl share/fish/vendor_completions.d/bihactl.fish)
	for debug in $(LIBRARIES)/.debug $(DESTDIR)$(PREFIX)/bin/.debug; do [ ! -d $$debug ] || $(SUDO) rmdir --ignore-fail-on-non-empty $$debug; done

# Makes the package for the PostgreSQL of $(PG_CONFIG). Its debug information stays in the subdirectory "debug".
.PHONY: deb rpm deb-built rpm-built
deb rpm: build
	@$(MAKE) $@-built

deb-built rpm-built: %-built:
	rm -rf $(PACKAGES)/$*
	@$(MAKE) install-built SUDO= DESTDIR=$(PACKAGES)/$*/root PREFIX="$$(dirname "$$($(PG_CONFIG) --bindir)")"
	cd $(PACKAGES)/$* && mkdir debug && find root -name '*.debug' -type f -exec mv -t debug {} + && find root -name .debug -delete
	CARGO=$(CARGO) PG_CONFIG=$(PG_CONFIG) scripts/package/$* $(PACKAGES)/$*/root $(PACKAGES)/$*
	rm -r $(PACKAGES)/$*/root

# Makes a repository for apt for each of these suites of Debian, which have PostgreSQL 15, 17, 18 and 19.
SUITES ?= bookworm trixie sid experimental
.PHONY: release
release:
	@scripts/test/tools apt-ftparchive
	PROFILE=$(PROFILE) scripts/package/release $(TARGET)/repository $(SUITES)

# Adds a container image to those packages, and puts all files of a release into one directory, with their checksums.
.PHONY: release-files
release-files:
	$(if $(filter-out v$(VERSION),$(TAG)),$(error the tag $(TAG) is not v$(VERSION), the version in biha.control))
	@$(MAKE) release
	@scripts/test/tools podman
	scripts/package/release-files $(TARGET)/repository $(TARGET)/release-files

# Cross-compiles the packages for Debian 12 on arm64, in a separate system.
.PHONY: deb-arm64
deb-arm64:
	scripts/with-pg bookworm env $(foreach name,DEBFULLNAME DEBEMAIL,"$(name)=$$$(name)") scripts/package/cross-arm64 $(PROFILE)

.PHONY: docs
docs:
	CARGO=$(CARGO) scripts/build/docs

.PHONY: demo
demo: deps
	scripts/build/library $(TARGET)/demo $(PG) $(CARGO) build --profile demo -p biha -p bihactl -p biha-cluster-tests --lib --bin bihactl --bin demo $(FEATURES)
	@exec env PG_CONFIG=$(PG_CONFIG) scripts/test/with-biha $(TARGET)/demo $(TARGET)/demo/demo

## Testing

# Every build for tests names all crates. cargo then selects the same features of their dependencies each time, and builds these once.
CRATES = -p biha -p biha-core -p biha-core-tests -p biha-health -p biha-io -p biha-pgdata -p bihactl -p biha-cluster-tests -p biha-fuzz \
    --no-default-features --features biha-cluster-tests/suite
# With exec, the SIGTERM that make passes on reaches the script instead of a shell.
TESTS  = exec env PG_CONFIG=$(PG_CONFIG) PG=$(PG) CARGO=$(CARGO) TARGET=$(TARGET) CRATES='$(CRATES)' SUITES='$(SUITES)'

.PHONY: check check-full
check check-full: deps
	@$(TESTS) scripts/test/run $@

.PHONY: test
test: deps
	@$(TESTS) $(if $(EXTRA),scripts/test/extra $(EXTRA),scripts/test/run $(if $(SCENARIO),scenarios $(filter-out all,$(SCENARIO)),small))

.PHONY: chaos
chaos: deps
ifdef MINUTES
	@$(TESTS) JOBS=$(or $(JOBS),3) scripts/test/run scenarios --ignored chaos::short::$(SCENARIO)
else
	@$(TESTS) JOBS=$(or $(JOBS),1) scripts/test/run scenarios chaos::
endif

# Builds all that `make check-full` needs, and packs it with this checkout, so that other machines can run shards and compile only the extension.
.PHONY: pack-tests
pack-tests: deps
	@$(TESTS) scripts/test/run prepare
	@$(TESTS) scripts/test/pack $(TARGET)/tests.tar.zst

# The archive replaces this checkout's files, and must have been made in the same directory.
.PHONY: unpack-tests
unpack-tests:
	@bash -ec '. scripts/build/packages.sh; need /usr/bin/zstd zstd; install_missing'
	tar -xPf $(or $(ARCHIVE),$(error ARCHIVE= names the file of "make pack-tests"))

.PHONY: failure-logs
failure-logs:
	@scripts/test/failure-logs $(TARGET)/failure-logs.tar.gz

.PHONY: soak
soak: deps
	@$(TESTS) scripts/test/soak $(SOAK)

# The earlier release is built first, because both builds leave their programs in the same place.
PREVIOUS ?= $(shell tail -1 RELEASES | cut -d' ' -f1)
.PHONY: bench
bench: deps
	$(if $(PREVIOUS),@$(TESTS) scripts/test/build-release $(PREVIOUS) $(TARGET)/previous release)
	@$(MAKE) build
	@set -e; for program in haproxy pgbouncer keepalived openssl; do scripts/test/tools $$program; done
	$(CARGO) build --release -p biha-cluster-tests --bin bench
	@exec env PG_CONFIG=$(PG_CONFIG) scripts/test/with-biha $(BUILT) env $(if $(SUDO),,BIHA_NETWORK=1) $(TARGET)/release/bench \
	    $(if $(PREVIOUS),--previous $(TARGET)/previous) $(BENCH)

.PHONY: fmt
fmt:
	$(CARGO) fmt --all

# With the examples, rustdoc takes the dependencies as clippy has just checked them. The program bihactl is omitted, because it has the
# name of its library, whose pages it would overwrite. PG_CONFIG is unset as in scripts/build/library.
.PHONY: lint
lint: deps
	scripts/build/lint-scripts
	scripts/build/linter actionlint .github/workflows/*.yml
	@scripts/build/dependency-cache restore $(TARGET)/debug
	env -u PG_CONFIG $(CARGO) clippy --workspace --all-targets $(FEATURES),pg_test,biha-cluster-tests/suite -- -D warnings
	env -u PG_CONFIG RUSTDOCFLAGS='-D warnings' $(CARGO) doc --workspace --no-deps --document-private-items $(FEATURES),pg_test,biha-cluster-tests/suite \
	    --lib --examples --bin bench --bin chaos --bin demo --bin suite
	@scripts/build/dependency-cache save $(TARGET)/debug
	scripts/build/deny bans licenses sources

# Writes the SQL script of this version from what the code declares.
.PHONY: sql
sql: deps
	scripts/build/library $(TARGET)/debug $(PG)-tests $(CARGO) build $(CRATES) --features $(PG),pg_test --lib --example schema
	scripts/build/sql-script $(TARGET)/debug/libbiha.so $(TARGET)/debug/examples/schema >$(TARGET)/declared.sql
	mv $(TARGET)/declared.sql sql/biha--$(VERSION).sql
