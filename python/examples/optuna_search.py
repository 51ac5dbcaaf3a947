"""Tunes a model of the Adult data by cross-validation, with one job per trial and fold.

    pip install optuna
    python optuna_search.py --trials 20

The jobs share one cluster. Set DOWNPOUR_COORDINATORS to use a running one.

Sources: Akiba et al., "Optuna: A Next-generation Hyperparameter Optimization Framework", KDD 2019,
and Bergstra et al., "Algorithms for Hyper-Parameter Optimization", NIPS 2011 (the TPE sampler).
"""

import argparse
import statistics
import uuid
from pathlib import Path

import optuna
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import downpour

DATASETS = Path(__file__).resolve().parent.parent.parent / "data" / "datasets"
FIRST_GUESS = {"dim": 8, "hidden": 32, "sparse_lr": 0.01, "dense_lr": 1e-3}


class Model(nn.Module):
    def __init__(self, schema: downpour.Schema, dim: int, hidden: int) -> None:
        super().__init__()
        # The schema salts the keys of each column, so all columns can share one table.
        self.embedding = downpour.nn.Embedding("features", dim)
        width = len(schema.features) * dim + len(schema.numbers)
        self.mlp = nn.Sequential(nn.Linear(width, hidden), nn.ReLU(), nn.Linear(hidden, 1))

    def forward(self, ids: Tensor, numbers: Tensor) -> Tensor:
        return self.mlp(torch.cat([self.embedding(ids).flatten(1), numbers], 1)).squeeze(1)


def read(path: Path, schema: downpour.Schema) -> TensorDataset:
    batches = [(b.ids(), b.numbers, b.labels) for b in downpour.Dataset(path, schema, shard=False)]
    return TensorDataset(*map(torch.cat, zip(*batches, strict=True)))


def main(argv: list[str] | None = None) -> dict | None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--trials", metavar="N", type=int, default=12, help="default: %(default)s")
    add("--folds", metavar="N", type=int, default=3, help="default: %(default)s")
    add("--epochs", metavar="N", type=int, default=2, help="per fold; default: %(default)s")
    add("--parallel", metavar="N", type=int, default=2, help="trials at once; default: %(default)s")
    args = parser.parse_args(argv)
    if args.folds < 2 or args.trials < 1:
        parser.error("--folds must be at least 2, and --trials at least 1")
    if downpour.worker_index() > 0:
        return None  # One process runs the whole search.
    torch.set_num_threads(1)  # The trials run in parallel instead.
    torch.manual_seed(0)
    schema = downpour.Schema(DATASETS / "adult.toml")
    data, test = (read(DATASETS / f"adult/{part}.parquet", schema) for part in ("train", "test"))
    fold_of = torch.randperm(len(data)) % args.folds
    prefix = f"search-{uuid.uuid4().hex[:8]}"

    def fit_and_score(name: str, params: dict, train: tuple, held_out: tuple) -> float:
        """Trains a new job on tensors of IDs, numbers and labels, and returns the held-out AUC."""
        ids, numbers, labels = train
        model = Model(schema, params["dim"], params["hidden"])
        job = cluster.job(f"{prefix}/{name}", shards=4)
        try:
            sparse = downpour.optim.Adagrad(lr=params["sparse_lr"])
            optimizer = job.optimizer(model, sparse, downpour.optim.Adam(lr=params["dense_lr"]))
            for _ in range(args.epochs):
                for at in torch.randperm(len(labels)).split(512):
                    logits = model(ids[at], numbers[at])
                    loss = F.binary_cross_entropy_with_logits(logits, labels[at])
                    optimizer.zero_grad()
                    loss.backward()
                    optimizer.step(loss=loss)
            model.eval()
            with torch.no_grad():
                return downpour.metrics.auc(model(*held_out[:2]), held_out[2])
        finally:
            cluster.delete_job(job.name)  # A job that is only closed keeps its memory.

    def objective(trial: optuna.Trial) -> float:
        trial.suggest_categorical("dim", [4, 8, 16])
        trial.suggest_categorical("hidden", [16, 32, 64])
        trial.suggest_float("sparse_lr", 1e-3, 0.5, log=True)
        trial.suggest_float("dense_lr", 1e-4, 3e-2, log=True)
        scores = []
        for fold in range(args.folds):
            if trial.should_prune():
                raise optuna.TrialPruned
            name, held = f"trial-{trial.number}/fold-{fold}", fold_of == fold
            scores.append(fit_and_score(name, trial.params, data[~held], data[held]))
            trial.report(statistics.mean(scores), step=fold)
        return statistics.mean(scores)

    pruner = optuna.pruners.MedianPruner(n_startup_trials=3)
    sampler = optuna.samplers.TPESampler(n_startup_trials=5, seed=0)
    study = optuna.create_study(direction="maximize", sampler=sampler, pruner=pruner)
    study.enqueue_trial(FIRST_GUESS)
    with downpour.connect() as cluster:
        study.optimize(objective, n_trials=args.trials, n_jobs=args.parallel)
        auc = fit_and_score("best", study.best_params, data[:], test[:])
        baseline = fit_and_score("first-guess", FIRST_GUESS, data[:], test[:])

    pruned = len(study.get_trials(states=[optuna.trial.TrialState.PRUNED]))
    print(f"Best of {args.trials} trials ({pruned} pruned): {study.best_params}")
    print(f"Best trial:  cross-validated AUC {study.best_value:.4f}, test AUC {auc:.4f}")
    print(f"First guess: cross-validated AUC {study.trials[0].value:.4f}, test AUC {baseline:.4f}")
    return {"auc": auc, "baseline_auc": baseline, "pruned": pruned}


if __name__ == "__main__":
    main()
