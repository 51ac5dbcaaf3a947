# syntax=docker/dockerfile:1
# Builds one image with all Downpour binaries. Run from the repository root:
#     docker build -f deploy/k8s/Dockerfile -t downpour:0.1.0 .

FROM rust:1.90-slim-bookworm AS build
# pip downloads LibTorch, and g++ provides the linker.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends g++ python3-pip \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# Cache mounts keep LibTorch (about 500 MB) and compiled artifacts between builds.
RUN --mount=type=cache,target=/src/.cache \
    --mount=type=cache,target=/src/target \
    --mount=type=cache,target=/usr/local/cargo/registry \
    cargo xtask libtorch \
    && cargo build --release --locked --package downpour-coordinator --package downpour-ps --package downpour \
        --package downpour-psctl --package downpour-data \
        --bin downpour-coordinator --bin downpour-ps --bin downpour-worker --bin downpour-gen --bin psctl \
    && mkdir -p /image/bin /image/lib /image/licenses \
    && cd target/release \
    && cp downpour-coordinator downpour-ps downpour-worker downpour-gen psctl /image/bin/ \
    && cp -a /src/.cache/libtorch/lib/. /image/lib/ \
    && cp -a /src/.cache/libtorch/licenses/. /src/LICENSE /image/licenses/

# Same Debian release as the build stage, so glibc and libstdc++ match. The preStop hook needs a
# shell.
FROM debian:bookworm-slim
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates libgomp1 libstdc++6 \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /image/bin/ /usr/local/bin/
COPY --from=build /image/lib/ /usr/local/lib/downpour/
COPY --from=build /image/licenses/ /usr/share/doc/downpour/
# The worker's link-time path to LibTorch exists only in the build stage.
ENV LD_LIBRARY_PATH=/usr/local/lib/downpour
# A numeric user ID lets Kubernetes verify runAsNonRoot.
USER 65532:65532
