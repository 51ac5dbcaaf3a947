# syntax=docker/dockerfile:1
# Builds the four images. Run from the repository root:
#     docker build -f deploy/k8s/Dockerfile --target server -t downpour:0.1.0 .
#     docker build -f deploy/k8s/Dockerfile --target python -t downpour-python:0.1.0 .
#     docker build -f deploy/k8s/Dockerfile --target worker -t downpour-worker:0.1.0 .
#     docker build -f deploy/k8s/Dockerfile --target worker-cuda -t downpour-worker:0.1.0-cuda .
# With `--build-context dist=target/dist`, they get the wheel of `cargo xtask dist`.
# They are for the machine that builds them, or for `--platform linux/arm64` or `linux/amd64`.

# Both must have the same Debian release, so that glibc and libstdc++ match.
ARG RUST_IMAGE=docker.io/library/rust:1.95.0-slim-bookworm
ARG PYTHON_IMAGE=docker.io/library/python:3.12-slim-bookworm

FROM $RUST_IMAGE AS source
# pip downloads LibTorch and builds the wheel, and g++ provides the linker.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends g++ python3-pip \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# The Cargo profile. `demo` compiles much faster.
ARG PROFILE=release
ENV BUILD_PROFILE=$PROFILE

FROM source AS build-wheel
RUN --mount=type=cache,id=downpour-target,target=/src/target \
    --mount=type=cache,id=downpour-crates,target=/usr/local/cargo/registry \
    python3 xtask/src/notices.py \
    && MATURIN_PEP517_ARGS="--profile $BUILD_PROFILE" pip wheel --no-deps --wheel-dir /dist .

FROM scratch AS dist
COPY --from=build-wheel /dist/ /

FROM source AS build-worker
RUN --mount=type=cache,id=downpour-downloads,target=/src/.cache \
    --mount=type=cache,id=downpour-target,target=/src/target \
    --mount=type=cache,id=downpour-crates,target=/usr/local/cargo/registry \
    cargo xtask libtorch \
    && cargo build --profile $BUILD_PROFILE --locked --workspace --bin downpour-worker --bin downpour-gen \
    && mkdir -p /image/bin \
    && cp -a .cache/libtorch/lib .cache/libtorch/licenses /image/ \
    && cd target/$BUILD_PROFILE \
    && install --strip downpour-worker downpour-gen /image/bin/

# The programs of the wheel load a library from each of the other two packages, and import neither.
FROM $PYTHON_IMAGE AS programs
COPY --from=dist /*.whl /dist/
RUN pip install --no-cache-dir --no-deps /dist/*.whl confluent-kafka==2.16.2 onnxruntime==1.32.0
# PyTorch looks up the user's name for its cache directory.
RUN useradd --uid 65532 --no-create-home --home-dir /tmp downpour

# Workers that run a Python script.
FROM programs AS python
# `compile=True` builds its kernels and their launchers at run time.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends g++ \
    && rm -rf /var/lib/apt/lists/*
# The arguments of `pip install`. PyTorch's default wheel needs several gigabytes of CUDA libraries.
ARG TORCH="torch --index-url https://download.pytorch.org/whl/cpu"
RUN pip install --no-cache-dir $TORCH
RUN pip install --no-cache-dir "$(echo /dist/*.whl)[kafka,onnx]"
WORKDIR /app
COPY data/datasets/ data/datasets/
COPY python/examples/ python/examples/
ENV PYTHONUNBUFFERED=1
# GKE mounts NVIDIA's driver here, and does not tell the loader.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64
# A numeric user ID lets Kubernetes verify runAsNonRoot.
USER 65532:65532

# Workers that train a built-in model.
FROM programs AS worker
COPY --from=build-worker /image/bin/ /usr/local/bin/
COPY --from=build-worker /image/lib/ /usr/local/lib/downpour/
COPY --from=build-worker /image/licenses/ /usr/share/doc/downpour/
RUN packages=$(python -c "import site; print(site.getsitepackages()[0])") \
    && ln "$packages"/confluent_kafka.libs/librdkafka-* /usr/local/lib/downpour/librdkafka.so.1 \
    && ln "$packages"/onnxruntime/capi/libonnxruntime.so.* /usr/local/bin/libonnxruntime.so
# The worker's link-time path to LibTorch exists only in the build stage.
ENV LD_LIBRARY_PATH=/usr/local/lib/downpour
USER 65532:65532

# The same workers for `--device cuda`. They load libtorch_cuda.so from this PyTorch at run time, so
# it must be the release that `cargo xtask libtorch` downloads.
FROM worker AS worker-cuda
USER root
RUN pip install --no-cache-dir torch==2.11.0
# The worker finds the library as this check does. Loading it needs no driver.
RUN python3 -c "import ctypes, importlib.util; \
[package] = importlib.util.find_spec('torch').submodule_search_locations; \
ctypes.CDLL(package + '/lib/libtorch_cuda.so')"
# NVIDIA's container runtime then mounts the driver for the GPUs that the container is given.
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility
# GKE mounts it in the second folder, and does not tell the loader.
ENV LD_LIBRARY_PATH=/usr/local/lib/downpour:/usr/local/nvidia/lib64
USER 65532:65532

# Coordinators, parameter servers, model servers and psctl. This is the default target.
FROM programs AS server
USER 65532:65532
