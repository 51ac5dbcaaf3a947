"""Runs the documentation. test_torchrec.py runs the diff with the real TorchRec."""

import json
import re
import subprocess
import sys
from types import SimpleNamespace

import pandas as pd
import pytest
import torch
from pages import DOCS, Block, blocks, parse, run
from test_serve import call, serve

import downpour
from downpour._evaluation import _retrieval

#: A test of their own runs these pages, and checks their results.
CHECKED = {
    "getting-started/first-model.md",
    "guides/cold-start.md",
    "guides/end-to-end.md",
    "guides/from-pytorch.md",
    "guides/from-torchrec.md",
    "guides/graphs-and-language-models.md",
    "guides/interaction-logs.md",
    "guides/model-libraries.md",
    "guides/online-learning.md",
    "guides/predict.md",
    "guides/python-sdk.md",
    "guides/recommend.md",
    "guides/trainers.md",
    "guides/vector-database.md",
}
#: These pages run only in the full tier, by prefix.
SLOW = (
    "getting-started/installation.md",
    "getting-started/training-script.md",
    "getting-started/your-own-data.md",
    "guides/big-models.md",
    "guides/daily-retraining.md",
    "guides/early-stopping.md",
    "guides/elastic-workers.md",
    "guides/gpus.md",
    "guides/hyperparameters.md",
    "guides/results.md",
    "guides/serving.md",
    "guides/warm-start.md",
    "operations/backup-and-restore.md",
    "operations/cluster.md",
    "operations/monitoring.md",
    "operations/runbook.md",
    "operations/scaling.md",
    "operations/serving-groups.md",
    "operations/sizing.md",
    "operations/troubleshooting.md",
)


def other_pages():
    for folder in ("getting-started", "guides", "operations"):
        for path in sorted((DOCS / folder).glob("*.md")):
            page = f"{folder}/{path.name}"
            if page not in CHECKED and blocks(page):
                yield pytest.param(page, marks=[pytest.mark.full] if page.startswith(SLOW) else [])


@pytest.mark.parametrize("page", list(other_pages()))
def test_page_runs(page, tmp_path):
    run(blocks(page), tmp_path)


def test_first_model_learns_and_is_served(tmp_path):
    scope = run(blocks("getting-started/first-model.md"), tmp_path)
    assert scope["report"]["auc"] > 0.8
    liked, other = scope["predictor"].predict(scope["offers"])["click"]
    assert liked > other + 0.4
    assert scope["served"] == pytest.approx([liked, other])


def assert_diff_learns(page, side, directory):
    program = blocks(f"guides/{page}", side)
    # The blocks after the diff continue its new side.
    scope = run(program if side == "+" else program[:1], directory)
    # A model that has learned nothing has a loss of 0.69.
    assert scope["loss"] < 0.5


@pytest.mark.parametrize("side", "-+")
def test_pytorch_diff_learns(side, tmp_path):
    assert_diff_learns("from-pytorch.md", side, tmp_path)


def test_new_side_of_torchrec_diff_learns(monkeypatch, tmp_path):
    classes = dict.fromkeys(["EmbeddingBagConfig", "KeyedJaggedTensor"], SimpleNamespace)
    monkeypatch.setitem(sys.modules, "torchrec", SimpleNamespace(**classes))
    assert_diff_learns("from-torchrec.md", "+", tmp_path)


def test_sdk_guide_runs(tmp_path, monkeypatch):
    launcher = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    for name, value in launcher.items():
        monkeypatch.setenv(name, value)
    scope = run(blocks("guides/python-sdk.md"), tmp_path)
    test = downpour.Dataset(tmp_path / "project" / scope["TEST"], scope["schema"])
    assert downpour.metrics.auc(scope["scores"], torch.cat([batch.labels for batch in test])) > 0.8
    assert (tmp_path / "project/shop-model/dense.onnx").exists()


@pytest.mark.full
def test_predict_guide_scores_and_recommends(tmp_path):
    scope = run(blocks("guides/predict.md"), tmp_path)
    liked, other = scope["frame"]["probability"]
    assert 0 < other < liked < 1
    assert (tmp_path / "project/top.csv").read_text().startswith("user,item,rank,score\n")


@pytest.mark.full
def test_log_guide_reports_the_recall_that_it_serves(tmp_path, monkeypatch):
    monkeypatch.setenv("IR_DATASETS_HOME", str(tmp_path))
    ranx = pytest.importorskip("ranx")
    search = _retrieval.search
    searches = []

    def record(queries, candidates, *options):
        best = search(queries, candidates, *options)
        searches.append(candidates.keys[best])
        return best

    monkeypatch.setattr(_retrieval, "search", record)
    scope = run(blocks("guides/interaction-logs.md"), tmp_path)
    data = scope["data"]
    earlier = pd.concat(map(pd.read_parquet, [data.train, data.validation]))
    seen = earlier.groupby("user")["item"].agg(list)
    test = pd.read_parquet(data.test)
    requests = [
        {"user": {"user": user, "history": list(history)}, "exclude": seen[user]}
        for user, history in zip(test.user, test.history, strict=True)
    ]
    inputs = [f"--model={tmp_path}/project/retriever", f"--catalog={data.items}"]
    route = "/v2/models/retriever/recommend"
    served = {}
    with serve(tmp_path / "log", *inputs) as addresses:
        for user, request in zip(test.user, requests, strict=True):
            answer = call(addresses[-1], route, json.dumps(request).encode())
            served[user] = {item["id"]: item["score"] for item in json.loads(answer)["items"]}
    flags = [f"--users={data.test}", f"--items={data.items}", "--to=top.parquet"]
    flags += [f"--exclude={data.train}", f"--exclude={data.validation}"]
    subprocess.run(["psctl", "recommend", inputs[0], *flags], cwd=tmp_path, check=True)
    written = pd.read_parquet(tmp_path / "top.parquet").groupby("user")["item"].agg(list)
    assert written.to_dict() == {user: list(top) for user, top in served.items()}
    keys = [downpour.hash_ids("item", top).tolist() for top in written]
    assert sorted(searches[-1].tolist()) == sorted(keys)
    relevant = ranx.Qrels(
        {user: dict.fromkeys(own, 1) for user, own in test.groupby("user")["item"]}
    )
    for name, value in ranx.evaluate(relevant, ranx.Run(served), ["recall@10", "ndcg@10"]).items():
        assert scope["report"][name] == pytest.approx(value, abs=1e-12)
        assert value > scope["report"]["popularity"][name]
    assert scope["report"]["recall@10"] > 0.1


@pytest.mark.full
@pytest.mark.timeout(1200)
def test_end_to_end_guide_uses_disks_and_a_group(tmp_path):
    run(blocks("guides/end-to-end.md"), tmp_path)
    project = tmp_path / "project"

    # The shell's log has the report of the laptop.
    for log in (tmp_path / "shell.log", project / "node-0.log"):
        model, popularity = re.search(r"^recall@10 +(\S+) +(\S+)$", log.read_text(), re.M).groups()
        assert float(model) > 2 * float(popularity) > 0
        assert "warning" not in log.read_text()
    for name in ("laptop", "cluster"):
        assert "popularity" in (project / name / "report.html").read_text()

    disks = (project / "servers.txt").read_text().partition("ROWS ON DISK")[2]
    rows_on_disk = re.findall(r"of 2\.00 GiB +([\d,]+)", disks)
    assert len(rows_on_disk) == 3
    assert all(int(rows.replace(",", "")) > 5_000 for rows in rows_on_disk)

    # Three members, the single server, and two members after the loss of the third.
    answers = (project / "answers.json").read_text().splitlines()
    assert answers == [answers[3]] * 6
    for answer in ((project / "laptop.json").read_text(), answers[3]):
        hobbies = [item["id"].partition("-")[0] for item in json.loads(answer)["items"]]
        assert hobbies == ["jazz"] * 2


def test_every_unmarked_block_is_found():
    text = (
        "```sh\na\n```\n<!-- not tested: needs a GPU -->\n```sh\nb\n```\n```toml\nc\n```\n"
        "[link](cluster.md#start-a-cluster)\n  ```python\n  d\n  ```\n```diff\n-e\n+f\n```\n"
        "<!-- page not tested: needs Kubernetes -->\n```sh\ng\n```"
    )
    found = [getattr(item, "code", item).strip() for item in parse("page.md", text)]
    assert found == ["a", "cluster.md#start-a-cluster", "d", "f"]


def test_shell_keeps_its_state_and_reports_a_failure(tmp_path):
    # The second block passes only without the programs that the wheel lacks.
    lines = ["name=downpour-worker", 'test -z "$(command -v $name)"', "false | cat\ntrue"]
    program = [Block("page.md", "", line, "sh", f"{code}\n") for line, code in enumerate(lines)]
    with pytest.raises(AssertionError, match=r"page\.md:2 exited with status 1"):
        run(program, tmp_path)
