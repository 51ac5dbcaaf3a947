"""Models of PyKEEN and PyTorch Geometric, as in docs/guides/graphs-and-language-models.md."""

import copy
import re
import runpy
import statistics
import subprocess
import sys
from functools import partial, partialmethod
from types import SimpleNamespace

import pytest
import torch
from pages import blocks, run
from test_examples import EXAMPLES

import downpour

pytestmark = [pytest.mark.full, pytest.mark.trainers]

#: The models of Ali et al., "Bringing Light Into the Dark", 2021, except UM, which ignores
#: relations. The list was fixed before any of them had run, so do not replace one that fails.
MODELS = [
    *("ComplEx", "ConvE", "ConvKB", "DistMult", "ERMLP", "HolE", "KG2E", "MuRE", "NTN", "ProjE"),
    *("QuatE", "RESCAL", "RotatE", "SE", "SimplE", "TransD", "TransE", "TransH", "TransR"),
    "TuckER",
]


@pytest.fixture(scope="module", autouse=True)
def _temporary_homes(tmp_path_factory):
    """PyKEEN creates its folders when it is imported."""
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch:
        for name in ("PYKEEN_HOME", "PYSTOW_HOME", "PYG_HOME"):
            patch.setenv(name, str(home / name))
        yield


@pytest.fixture(scope="module")
def example(_temporary_homes):
    return SimpleNamespace(**runpy.run_path(str(EXAMPLES / "knowledge_graph.py")))


def check_model(example, name, job):
    """Trains a model for three steps beside a plain twin, and compares how they rank."""
    graph = example.UMLS()
    graph.testing.mapped_triples = graph.testing.mapped_triples[:16]
    kind = example.model_resolver.lookup(name)
    model, twin = (
        kind(triples_factory=graph.training, embedding_dim=16, random_seed=0) for _ in range(2)
    )
    # Each step uses all rows, because Adam on the servers would leave the others as they are.
    ids = torch.arange(graph.num_entities)
    triples = torch.stack([ids, ids % graph.num_relations, ids.roll(1)], 1)
    batches = [example.BatchedSLCWAInstances(triples)[ids] for _ in range(3)]
    optimizers = {model: example.attach(model, job)}
    optimizers[twin] = torch.optim.Adam(twin.parameters(), example.LR)
    entities = model.entity_representations[0]._embeddings
    initial = entities.weight.detach().clone()
    for own, optimizer in optimizers.items():
        torch.manual_seed(0)
        example.train(own, optimizer, batches)
    assert isinstance(entities, downpour.nn.Embedding)
    assert (entities.weight - initial).abs().max() > example.LR
    mrr, twin_mrr = (example.mean_reciprocal_rank(own, graph) for own in (model, twin))
    with torch.no_grad():
        scores, twin_scores = (own.predict_t(triples[:8, :2]) for own in (model, twin))
    gap = ((scores - twin_scores).abs().max() / twin_scores.std()).item()
    print(f"{name}: MRR {mrr:.4f}, twin {twin_mrr:.4f}; scores differ by {gap:.0e} of their spread")
    # ConvE has biases before BatchNorm, whose gradients are rounding errors that Adam enlarges.
    assert gap < (0.05 if name == "ConvE" else 1e-3), name
    assert mrr == pytest.approx(twin_mrr, abs=0.005), name


def test_18_of_20_pykeen_models_train_and_rank(example, cluster):
    refused = {}
    for name in MODELS:
        with cluster.job(f"pykeen-{name}", shards=1) as job:
            try:
                check_model(example, name, job)
            except downpour.UsageError as error:
                refused[name] = str(error)
        cluster.delete_job(job.name)
    assert len(set(MODELS) - set(refused)) >= 18, refused
    # The guide names this model, whose penalty needs the gradient of whole tables.
    assert list(refused) == ["TransH"], refused


def mrr_of_pykeens_loop(example, seed):
    from pykeen.models import TransE
    from pykeen.training import SLCWATrainingLoop

    graph = example.UMLS()
    model = TransE(triples_factory=graph.training, embedding_dim=example.DIM, random_seed=seed)
    loop = SLCWATrainingLoop(
        model=model,
        triples_factory=graph.training,
        optimizer=torch.optim.Adam(model.parameters(), example.LR),
        negative_sampler_kwargs=example.NEGATIVES,
        automatic_memory_optimization=False,
    )
    # The example drops the small last batch of an epoch too.
    loop.train(
        graph.training, 30, example.BATCH_SIZE, drop_last=True, use_tqdm=False, pin_memory=False
    )
    return example.mean_reciprocal_rank(model, graph)


def test_compressed_transe_ranks_as_with_pykeens_loop(example, cluster, monkeypatch):
    monkeypatch.setenv("DOWNPOUR_COORDINATORS", cluster.address)
    compressed = partialmethod(downpour.Cluster.job, shards=4, compression="on")
    monkeypatch.setattr(downpour.Cluster, "job", compressed)
    expected = [mrr_of_pykeens_loop(example, seed) for seed in range(3)]
    found = []
    for seed in range(3):
        found.append(example.main(f"--epochs 30 --seed {seed} --job transe".split()))
        cluster.delete_job("transe")
    print(f"MRR of PyKEEN's loop: {expected}, and of Downpour: {found}")
    assert statistics.mean(expected) > 0.6
    assert statistics.mean(found) >= statistics.mean(expected) - 0.02


def test_pyg_ranks_and_refuses_what_trains_a_whole_table(job):
    from torch_geometric.nn import LightGCN, RotatE

    twin = RotatE(num_nodes=30, num_relations=3, hidden_channels=8)
    model = downpour.convert(copy.deepcopy(twin))
    triples = (torch.arange(30), torch.arange(30) % 3, torch.arange(30).roll(1))
    rule = partial(torch.optim.Adagrad, lr=0.1)
    for own, optimizer in ((model, job.optimizer(model, rule)), (twin, rule(twin.parameters()))):
        torch.manual_seed(0)
        own.loss(*triples).backward()
        optimizer.step()
    assert model.test(*triples, batch_size=30, log=False) == twin.test(*triples, 30, log=False)
    with pytest.raises(downpour.UsageError, match="read-only"):
        model.reset_parameters()

    edges = torch.stack([triples[0], triples[2]])
    twin = LightGCN(num_nodes=30, embedding_dim=8, num_layers=2)
    model = downpour.convert(copy.deepcopy(twin))
    job.optimizer(model)
    assert model.recommend(edges, k=3).equal(twin.recommend(edges, k=3))
    with pytest.raises(downpour.UsageError, match=r"has no gradient.*`exclude`"):
        model(edges).sum().backward()


#: For each example, a pattern of its output and the least value that it may capture.
THRESHOLDS = {"knowledge_graph": (r"MRR (\S+)", 0.6), "node_embeddings": (r"accuracy (\S+)", 0.85)}


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("name", THRESHOLDS)
def test_example_at_full_size(name, workers, tmp_path):
    command = [sys.executable, str(EXAMPLES / f"{name}.py")]
    if workers > 1:
        command = ["psctl", "local", "--workers", str(workers), "--", *command]
    done = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True)
    print(done.stdout)
    pattern, least = THRESHOLDS[name]
    [value] = re.findall(pattern, done.stdout)  # Only the chief prints.
    assert float(value) >= least


@pytest.mark.parametrize("name", THRESHOLDS)
def test_help_has_a_command_and_the_source(name, capsys):
    with pytest.raises(SystemExit, match=r"^0$"):
        runpy.run_path(str(EXAMPLES / f"{name}.py"))["main"](["--help"])
    text = capsys.readouterr().out
    assert f"python {name}.py" in text
    assert "Source" in text


def test_the_models_of_the_guide_learn(tmp_path):
    scope = run(blocks("guides/graphs-and-language-models.md"), tmp_path)
    assert scope["results"].get_metric("mrr") > 0.55
    assert (scope["similar"] % 2 == 0).sum() >= 18
    assert scope["loss"] < 1
