# PostgreSQL with biha; its first process is "bihactl run". In a clone of the sources:
#
#   docker build -t biha -f packaging/container/Dockerfile .
#
# docs/install/containers.md describes the arguments.
ARG DEBIAN=bookworm
ARG PG_MAJOR=
ARG BASE_IMAGE=debian:${DEBIAN}-slim
ARG RUST_IMAGE=rust:1.100-slim-bookworm
ARG OLD_IMAGE=biha

FROM ${RUST_IMAGE} AS toolchain

FROM ${BASE_IMAGE} AS server
ARG DEBIAN_FRONTEND=noninteractive
# The user's ID and the locale are those of the official image, so that its volumes and dumps fit. An ID that is not in /etc/passwd needs
# nss_wrapper, and init scripts may be compressed. Slim images omit locale.alias, which locale-gen reads.
RUN groupadd --gid 999 postgres \
 && useradd --uid 999 --gid 999 --home-dir /var/lib/postgresql --shell /bin/bash postgres \
 && echo 'path-include /usr/share/locale/locale.alias' >/etc/dpkg/dpkg.cfg.d/locale-alias \
 && apt-get update \
 && apt-get install -y --no-install-recommends ca-certificates libnss-wrapper locales postgresql-common xz-utils zstd \
 && echo 'en_US.UTF-8 UTF-8' >>/etc/locale.gen \
 && locale-gen \
 && echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.conf \
 && rm -rf /var/lib/apt/lists/*
# This source is added only now, because it may need the certificates, and the key that postgresql-common has for apt.postgresql.org.
ARG APT_SOURCE
ARG PG_MAJOR
RUN { [ -z "$APT_SOURCE" ] || echo "$APT_SOURCE" >/etc/apt/sources.list.d/biha.list; } \
 && apt-get update \
 && apt-get install -y --no-install-recommends "postgresql${PG_MAJOR:+-$PG_MAJOR}" pgbackrest \
 && rm -rf /var/lib/apt/lists/*

# Building on top of the server guarantees that biha is compiled for its version of PostgreSQL and of the C library.
FROM server AS build
WORKDIR /biha
COPY scripts/build/deps scripts/build/packages.sh scripts/build/pg-config scripts/build/
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends libc6-dev make \
 && scripts/build/deps
COPY --from=toolchain /usr/local/rustup /usr/local/rustup
COPY --from=toolchain /usr/local/cargo /usr/local/cargo
ENV RUSTUP_HOME=/usr/local/rustup CARGO_HOME=/usr/local/cargo PATH=/usr/local/cargo/bin:$PATH
COPY . .
ARG PROFILE=release
# The cache holds the compiled dependencies for each build of PostgreSQL. cargo compares only modification times, and the cache may be from
# another checkout, so the sources are touched.
RUN --mount=type=cache,id=biha-crates,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,id=biha-target,target=/cache,sharing=locked \
    export CARGO_TARGET_DIR="/cache/$(uname -m)-$("$(scripts/build/pg-config)" --version | cksum | cut -d' ' -f1)" \
 && find . -type f -exec touch {} + \
 && DPKG_DEB_COMPRESSOR_TYPE=gzip make deb PROFILE="$PROFILE" \
 && mkdir /package \
 && cp "$CARGO_TARGET_DIR"/deb/postgresql-*-biha_*.deb /package

# "--build-context package=DIRECTORY" replaces this stage with a package that is already built.
FROM scratch AS package
COPY --from=build /package /

# "--target upgrade" adds PG_MAJOR to OLD_IMAGE, for a major upgrade. The result has that image's variables, volume and extensions, and
# also its C library, whose collations have ordered the indexes. The package of biha depends on that of its PostgreSQL.
FROM ${OLD_IMAGE} AS upgrade
ARG APT_SOURCE
USER root
COPY --from=package / /package/
RUN { [ -z "$APT_SOURCE" ] || echo "$APT_SOURCE" >/etc/apt/sources.list.d/biha.list; } \
 && apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends /package/postgresql-*-biha_*.deb \
 && rm -rf /package /var/lib/apt/lists/*
USER 999:999

FROM server AS node
# Not a mount, because podman 4.3 would reuse the layer although the package has changed.
COPY --from=package / /package/
# The directories are writable for all, so that the container can run with any user ID.
RUN dpkg --install /package/postgresql-*-biha_*.deb \
 && rm -r /package \
 && install -d -o postgres -g postgres -m 1777 /var/lib/postgresql /var/lib/postgresql/data \
 && install -d -o postgres -g postgres -m 3777 /var/run/postgresql \
 && install -d /docker-entrypoint-initdb.d
COPY --chmod=755 packaging/container/bihactl /usr/local/bin/bihactl

# The official image has other paths from version 18 on. ENV and VOLUME cannot be conditional, so each version has a stage.
FROM node AS postgresql-15
ENV PG_MAJOR=15 PGDATA=/var/lib/postgresql/data
VOLUME /var/lib/postgresql/data

FROM postgresql-15 AS postgresql-16
ENV PG_MAJOR=16

FROM postgresql-15 AS postgresql-17
ENV PG_MAJOR=17

FROM node AS postgresql-18
ENV PG_MAJOR=18 PGDATA=/var/lib/postgresql/18/docker
VOLUME /var/lib/postgresql

FROM postgresql-15 AS postgresql-bookworm
FROM postgresql-17 AS postgresql-trixie

FROM postgresql-${PG_MAJOR:-$DEBIAN}
ENV LANG=en_US.utf8 PATH=$PATH:/usr/lib/postgresql/$PG_MAJOR/bin
RUN postgres --version || { echo "BASE_IMAGE does not have PostgreSQL $PG_MAJOR by default: set PG_MAJOR" >&2; exit 1; }
USER 999:999
# The server, biha's control channel, the ways to the leader and to a follower, health checks
EXPOSE 5432 5433 5000 5001 8008
ENTRYPOINT ["bihactl", "run"]
