"""Trains one of PyKEEN's models on the UMLS knowledge graph, and ranks with PyKEEN's evaluator.

    python knowledge_graph.py --model RotatE
    psctl local --workers 2 -- python knowledge_graph.py

Source: Bordes et al., "Translating Embeddings for Modeling Multi-relational Data", NIPS 2013, for
TransE, and Ali et al., "PyKEEN 1.0", JMLR 2021, for the other models.
"""

import argparse
from collections.abc import Iterable

import torch
import torch.nn.functional as F
from pykeen.datasets import UMLS, Dataset
from pykeen.evaluation import RankBasedEvaluator
from pykeen.models import Model, model_resolver
from pykeen.nn import Embedding
from pykeen.triples.instances import BatchedSLCWAInstances, SLCWABatch
from pykeen.utils import clamp_norm, complex_normalize

import downpour

DIM = 64
LR = 0.01
BATCH_SIZE = 512
NEGATIVES = {"num_negs_per_pos": 4}


def projection(table: Embedding) -> dict[str, float] | None:
    """Returns the options with which the servers keep a table's constraint, if they can."""
    function = getattr(table.constrainer, "func", table.constrainer)
    options = getattr(table.constrainer, "keywords", {})
    if function is F.normalize:
        return {"fixed_norm": 1.0, "norm_type": options.get("p", 2)}
    if function is clamp_norm:
        return {"max_norm": options["maxnorm"], "norm_type": options["p"]}
    if function is complex_normalize:
        return {"fixed_norm": 1.0, "norm_width": 2}
    return None


def attach(model: Model, job: downpour.Job) -> torch.optim.Optimizer:
    """Moves the tables to the servers. One with another kind of constraint stays a dense weight."""
    tables = [module for module in model.modules() if isinstance(module, Embedding)]
    excluded = [table for table in tables if table.constrainer and not projection(table)]
    downpour.convert(model, exclude=excluded)
    groups = []
    for table in tables:
        if options := projection(table):
            groups.append({"params": list(table.parameters()), **options})
            table.constrainer = None
    rule = downpour.optim.Adam(lr=LR)
    # PyKEEN writes to the excluded tables, so the workers must own the dense weights.
    dense = torch.optim.Adam(model.parameters(), LR) if excluded else rule
    return job.optimizer(model, rule, dense, groups=groups)


def train(model: Model, optimizer: torch.optim.Optimizer, batches: Iterable[SLCWABatch]) -> None:
    model.train()
    for batch in batches:
        positives = model.score_hrt(batch["positives"])
        negatives = model.score_hrt(batch["negatives"].flatten(0, 1)).view(len(positives), -1)
        loss = model.loss.process_slcwa_scores(
            positives, negatives, num_entities=model.num_entities
        )
        optimizer.zero_grad()
        (loss + model.collect_regularization_term()).backward()
        optimizer.step()
        model.post_parameter_update()


def mean_reciprocal_rank(model: Model, graph: Dataset) -> float:
    """Ranks all entities for each test triple, which reads the `weight` of their table."""
    known = [graph.training.mapped_triples, graph.validation.mapped_triples]
    test = graph.testing.mapped_triples
    results = RankBasedEvaluator().evaluate(
        model, test, batch_size=128, use_tqdm=False, additional_filter_triples=known
    )
    return results.get_metric("mrr")


def main(argv: list[str] | None = None) -> float | None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--model", metavar="NAME", default="TransE", help="default: %(default)s")
    add("--epochs", metavar="N", type=int, default=30, help="default: %(default)s")
    add("--seed", metavar="N", type=int, default=0, help="default: %(default)s")
    add("--job", metavar="NAME", default="knowledge-graph", help="default: %(default)s")
    args = parser.parse_args(argv)
    torch.set_num_threads(1)  # The model is small, and a local cluster needs a core too.
    graph = UMLS()
    kind = model_resolver.lookup(args.model)
    model = kind(triples_factory=graph.training, embedding_dim=DIM, random_seed=args.seed)
    untrained = mean_reciprocal_rank(model, graph)
    triples = graph.training.mapped_triples[downpour.worker_index() :: downpour.worker_count()]
    sizes = {"num_entities": graph.num_entities, "num_relations": graph.num_relations}
    batches = BatchedSLCWAInstances(triples, BATCH_SIZE, negative_sampler_kwargs=NEGATIVES, **sizes)

    with downpour.connect() as cluster:
        job = cluster.job(args.job)
        optimizer = attach(model, job)
        for _ in range(args.epochs):
            train(model, optimizer, batches)
        if not job.is_chief:
            return None
        job.wait_for_workers()
        mrr = mean_reciprocal_rank(model, graph)
    print(f"{args.model}: filtered MRR {mrr:.3f} (untrained: {untrained:.3f})")
    return mrr


if __name__ == "__main__":
    main()
