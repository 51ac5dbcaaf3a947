# The docs site. Build it with `cargo xtask docs`, which runs Zensical on a copy of this file and of
# docs/ in target/docs. Do not run Zensical here: it treats .cache/ as its own, and may empty it.
site_name: Downpour
site_description: A parameter-server cluster for PyTorch models with huge embedding tables
# The pages then also work from the file system.
use_directory_urls: false

theme:
  font: false
  features: [content.code.copy, navigation.footer, navigation.indexes, navigation.sections]

validation:
  invalid_links: true
  invalid_link_anchors: true

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
  - toc:
      permalink: true
      toc_depth: 3
      # The anchors are those of GitHub, so that a link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [python]
          options:
            # Read the source, so that the build needs neither the native module nor PyTorch.
            allow_inspection: false
            docstring_options: { warn_missing_types: false }
            docstring_section_style: list
            filters: ["!^_", "^__getitem__$"]
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_source: false

nav:
  - Home: index.md
  - Getting started:
      - Installation: getting-started/installation.md
      - Your first model: getting-started/first-model.md
      - Tutorial notebook: getting-started/tutorial.md
      - A training script: getting-started/training-script.md
      - Your own data: getting-started/your-own-data.md
      - From a raw log to a served model: guides/end-to-end.md
  - Concepts:
      - Overview: concepts/overview.md
      - Sharding and replication: concepts/sharding-and-replication.md
      - Consistency: concepts/consistency.md
      - Checkpoints: concepts/checkpoints.md
      - Glossary: concepts/glossary.md
  - Data:
      - Read data: guides/data.md
      - Start from an interaction log: guides/interaction-logs.md
      - Train on sampled negatives: guides/negative-sampling.md
  - Training:
      - Train a PyTorch model: guides/python-sdk.md
      - Ready models: guides/models.md
      - New users and items: guides/cold-start.md
      - Learn to rank: guides/learning-to-rank.md
      - See the results: guides/results.md
      - Early stopping: guides/early-stopping.md
      - Change hyperparameters: guides/hyperparameters.md
      - Save and resume: guides/resume.md
      - Warm start: guides/warm-start.md
      - Retrain every day: guides/daily-retraining.md
      - Learn online: guides/online-learning.md
      - GPUs: guides/gpus.md
      - MLflow: guides/mlflow.md
  - Several machines:
      - Launchers: guides/launchers.md
      - Elastic workers: guides/elastic-workers.md
      - Big models: guides/big-models.md
      - Tuning: guides/tuning.md
  - Migration:
      - From plain PyTorch: guides/from-pytorch.md
      - Lightning, Accelerate and Transformers: guides/trainers.md
      - DeepCTR-Torch, torch-rechub and FuxiCTR: guides/model-libraries.md
      - Graphs and language models: guides/graphs-and-language-models.md
      - From TorchRec: guides/from-torchrec.md
  - Serving:
      - Export a model: guides/export.md
      - Predict: guides/predict.md
      - Serve a model: guides/serving.md
      - Recommend items: guides/recommend.md
      - Search in a vector database: guides/vector-database.md
      - Detect drift: guides/drift.md
  - Operations:
      - Run a cluster: operations/cluster.md
      - Kubernetes: operations/kubernetes.md
      - Large models on Kubernetes: operations/serving-groups.md
      - Secure a cluster: operations/security.md
      - Sizing: operations/sizing.md
      - Scaling: operations/scaling.md
      - Backup and restore: operations/backup-and-restore.md
      - Inspect and erase a user: guides/erasure.md
      - Monitoring: operations/monitoring.md
      - Alerts: operations/alerts.md
      - Tracing: operations/tracing.md
      - Troubleshooting: operations/troubleshooting.md
      - Runbook for an online model: operations/runbook.md
  - Rust:
      - Build the Rust programs: rust/installation.md
      - Train a built-in model: rust/worker.md
      - Options of the worker: rust/worker-options.md
      - Write a training loop: rust/sdk.md
      - Score rows: rust/predict.md
  - Reference:
      - Python API: reference/api.md
      - Rules of the Python package: reference/python.md
      - Rules of embedding tables: reference/tables.md
      - Rules of the optimizer: reference/optimizer.md
      - Rules of the loader: reference/loader.md
      - Rules of data paths: reference/data.md
      - Rules of training: reference/training.md
      - Rules of table storage: reference/storage.md
      - Rules of online learning: reference/online-learning.md
      - Rules of process groups: reference/process-groups.md
      - Rules of the launchers: reference/launchers.md
      - Rules of GPUs: reference/gpus.md
      - Rules of signatures and networks: reference/networks.md
      - Rules of exports and scoring: reference/scoring.md
      - Rules of the model server: reference/serving.md
      - Command line: reference/cli.md
      - Configuration: reference/configuration.md
      - Metrics: reference/metrics.md
      - Schema and data formats: reference/schema.md
      - Stream sources: reference/streams.md
      - Evaluation reports: reference/evaluation.md
      - Limits: reference/limits.md
      - Checkpoint format: reference/checkpoint-format.md
      - Export format: reference/export-format.md
      - Compatibility: reference/compatibility.md
      - Benchmarks: benchmarks.md
  - Internals:
      - Architecture: internals/architecture.md
      - Protocol:
          - Rules and guarantees: internals/protocol.md
          - Replication: internals/protocol/replication.md
          - Training: internals/protocol/training.md
          - Checkpoints: internals/protocol/checkpoints.md
          - Coordinators: internals/protocol/coordinators.md
          - Stale gradients: internals/staleness.md
      - Simulation: internals/simulation.md
      - A training step: internals/step.md
      - The CUDA stub: internals/cuda-stub.md
      - Performance: internals/performance.md
      - Testing: internals/testing.md
