# syntax=docker/dockerfile:1
# One image with every program. From the root of the repository:
#     docker build -f deploy/k8s/Dockerfile -t downpour:0.1.0 .

FROM rust:1.90-slim-bookworm AS build
# pip fetches LibTorch; the linker is gcc's.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends g++ python3-pip \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# LibTorch is half a gigabyte: the cache keeps it, and what was compiled, from one build to the next.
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

# The same release of Debian as the build: glibc and libstdc++ fit. A shell is needed by the preStop hook.
FROM debian:bookworm-slim
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates libgomp1 libstdc++6 \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /image/bin/ /usr/local/bin/
COPY --from=build /image/lib/ /usr/local/lib/downpour/
COPY --from=build /image/licenses/ /usr/share/doc/downpour/
# The worker was linked against LibTorch where it was built.
ENV LD_LIBRARY_PATH=/usr/local/lib/downpour
# Nobody, and in numbers, so that Kubernetes can see that it is not root.
USER 65532:65532
