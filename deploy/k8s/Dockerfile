# syntax=docker/dockerfile:1
# Builds one image with all Downpour binaries. Run from the repository root:
#     docker build -f deploy/k8s/Dockerfile -t downpour:0.1.0 .
# The target `python` is the image for workers that use the Python SDK:
#     docker build -f deploy/k8s/Dockerfile --target python -t downpour-python:0.1.0 .

FROM rust:1.95.0-slim-bookworm AS source
# pip downloads LibTorch and builds the wheel, and g++ provides the linker.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends g++ python3-pip \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .

FROM source AS wheel
RUN --mount=type=cache,id=downpour-wheel,target=/src/target \
    --mount=type=cache,target=/usr/local/cargo/registry \
    MATURIN_PEP517_ARGS="--profile release" pip wheel --no-deps --wheel-dir /wheels .

FROM python:3.12-slim-bookworm AS python
# PyTorch's default wheel includes several gigabytes of CUDA libraries.
ARG TORCH_INDEX_URL=https://download.pytorch.org/whl/cpu
RUN pip install --no-cache-dir --index-url "$TORCH_INDEX_URL" torch
RUN --mount=type=bind,from=wheel,source=/wheels,target=/wheels \
    pip install --no-cache-dir "$(echo /wheels/*.whl)[kafka,onnx]"
WORKDIR /app
COPY data/datasets/ data/datasets/
COPY python/examples/ python/examples/
ENV PYTHONUNBUFFERED=1
# PyTorch looks up the user's name for its cache directory.
RUN useradd --uid 65532 --no-create-home --home-dir /tmp downpour
USER 65532:65532

FROM source AS build
# Cache mounts keep LibTorch (about 500 MB) and compiled artifacts between builds.
RUN --mount=type=cache,target=/src/.cache \
    --mount=type=cache,target=/src/target \
    --mount=type=cache,target=/usr/local/cargo/registry \
    cargo xtask libtorch \
    && cargo xtask onnxruntime \
    && cargo build --release --locked --package downpour-coordinator --package downpour-ps --package downpour \
        --package downpour-psctl --package downpour-data --package downpour-serve \
        --bin downpour-coordinator --bin downpour-ps --bin downpour-worker --bin downpour-gen --bin psctl \
        --bin downpour-serve \
    && mkdir -p /image/bin /image/lib /image/licenses/onnxruntime \
    && cd target/release \
    && cp downpour-coordinator downpour-ps downpour-worker downpour-gen psctl downpour-serve /image/bin/ \
    && cp /src/.cache/onnxruntime/libonnxruntime.so /image/bin/ \
    && cp /src/.cache/onnxruntime/LICENSE /src/.cache/onnxruntime/ThirdPartyNotices.txt /image/licenses/onnxruntime/ \
    && cp -a /src/.cache/libtorch/lib/. /image/lib/ \
    && cp -a /src/.cache/libtorch/licenses/. /src/LICENSE /image/licenses/
# Debian's librdkafka is too old to know topic IDs.
RUN pip install --no-deps --target /kafka confluent-kafka==2.16.2 \
    && cp /kafka/confluent_kafka.libs/librdkafka-*.so.1 /image/lib/librdkafka.so.1 \
    && cp -r /kafka/confluent_kafka-*.dist-info/licenses /image/licenses/librdkafka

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
