"""Trains PyTorch Geometric's MetaPath2Vec on a synthetic graph of authors and papers.

    python node_embeddings.py
    psctl local --workers 2 -- python node_embeddings.py --authors 10000

Source: Dong et al., "metapath2vec: Scalable Representation Learning for Heterogeneous Networks",
KDD 2017.
"""

import argparse

import torch
from torch import Tensor
from torch_geometric.nn import MetaPath2Vec

import downpour

FIELDS = 8
AUTHORS_PER_PAPER = 3
WRITES = ("author", "writes", "paper")
WRITTEN_BY = ("paper", "written_by", "author")


def authorships(authors: int, papers: int) -> Tensor:
    """Returns `[2, edges]` authors and papers. The field of a node is its index modulo `FIELDS`."""
    paper = torch.arange(papers).repeat_interleave(AUTHORS_PER_PAPER)
    colleague = torch.randint(authors // FIELDS, paper.shape) * FIELDS + paper % FIELDS
    stranger = torch.randint(authors, paper.shape)
    author = torch.where(torch.rand(paper.shape) < 0.9, colleague, stranger)
    return torch.stack([author, paper])


@torch.no_grad()
def accuracy(model: MetaPath2Vec) -> float:
    """Predicts the fields of half of the authors from their embeddings, given the other half."""
    known, unknown = torch.arange(model.num_nodes_dict["author"]).chunk(2)
    # The model's forward selects these rows from the table's `weight`.
    return model.test(
        model("author", known), known % FIELDS, model("author", unknown), unknown % FIELDS
    )


def main(argv: list[str] | None = None) -> float | None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--authors", metavar="N", type=int, default=2000, help="default: %(default)s")
    add("--epochs", metavar="N", type=int, default=15, help="default: %(default)s")
    add("--job", metavar="NAME", default="node-embeddings", help="default: %(default)s")
    args = parser.parse_args(argv)
    torch.set_num_threads(1)  # The model is small, and a local cluster needs a core too.
    torch.manual_seed(0)  # All workers must make the same graph.
    sizes = {"author": args.authors, "paper": 2 * args.authors}
    edges = authorships(sizes["author"], sizes["paper"])
    model = MetaPath2Vec(
        {WRITES: edges, WRITTEN_BY: edges.flip(0)},
        embedding_dim=16,
        metapath=[WRITES, WRITTEN_BY],
        walk_length=12,
        context_size=5,
        walks_per_node=2,
        num_nodes_dict=sizes,
        sparse=True,
    )
    untrained = accuracy(model)
    starts = range(downpour.worker_index(), args.authors, downpour.worker_count())
    walks = model.loader(batch_size=64, sampler=torch.utils.data.SubsetRandomSampler(starts))

    with downpour.connect() as cluster:
        job = cluster.job(args.job)
        optimizer = job.optimizer(downpour.convert(model), downpour.optim.SparseAdam(lr=0.1))
        for _ in range(args.epochs):
            for positives, negatives in walks:
                optimizer.zero_grad()
                loss = model.loss(positives, negatives)
                loss.backward()
                optimizer.step(loss=loss)
        if not job.is_chief:
            return None
        job.wait_for_workers()
        trained = accuracy(model.eval())
    print(f"{model}: accuracy {trained:.3f} on the authors' fields (untrained: {untrained:.3f})")
    return trained


if __name__ == "__main__":
    main()
