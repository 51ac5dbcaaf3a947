"""An export changes nothing for the rest of its process."""

import builtins
import logging
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor

import torch
from test_export_models import new_model

import downpour

IDS = torch.tensor([[1, 2, 3], [4, 5, 6], [7, 8, 9]])


def export_with(job, path, action):
    """Exports a model that calls `action(model)` while it is traced."""

    def forward(self, ids):
        if torch.compiler.is_exporting():
            action(self)
        return self.item(ids).view(len(ids), -1)

    job.optimizer(new_model(forward))
    job.export(path / "model", IDS)


def in_another_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


def test_other_threads_keep_their_logs_and_warnings(job, tmp_path, caplog, capsys, recwarn):
    def report(thread):
        for logger in ("service", "onnxscript.child", "torch.child"):
            logging.getLogger(logger).error("%s in %s", logger, thread)
        warnings.warn(thread, stacklevel=1)
        print(f"printed in {thread}", file=sys.stderr)

    def report_twice(model):
        report("export")
        in_another_thread(report, "other")

    # PyTorch's records do not reach the root logger.
    logging.getLogger("torch").addHandler(caplog.handler)
    try:
        export_with(job, tmp_path, report_twice)
        report("later")
    finally:
        logging.getLogger("torch").removeHandler(caplog.handler)
    errors = {record.message for record in caplog.records if record.levelname == "ERROR"}
    assert errors == {"service in export"} | {
        f"{logger} in {thread}"
        for logger in ("service", "onnxscript.child", "torch.child")
        for thread in ("other", "later")
    }
    warned = {str(warning.message) for warning in recwarn}
    assert warned & {"export", "other", "later"} == {"other", "later"}
    assert "printed in other" in capsys.readouterr().err
    assert not caplog.handler.filters
    assert "downpour" not in str(warnings.filters)


def test_export_replaces_no_function(job, tmp_path):
    def functions():
        kinds = [downpour.nn.Embedding, downpour.nn.EmbeddingBag, torch.autocast]
        kinds += [downpour.nn.EmbeddingBagCollection, torch.nn.modules.transformer]
        return [builtins.len, sys.stderr, dict(globals()), *(dict(vars(kind)) for kind in kinds)]

    before = functions()
    during = []
    export_with(job, tmp_path, lambda model: during.append(functions()))
    assert during == [before]


def test_other_threads_keep_their_lookups_and_autocast(cluster, job, tmp_path):
    def compute():
        with torch.autocast("cpu", torch.bfloat16), torch.no_grad():
            return other(IDS)

    other = new_model(lambda self, ids: self.top(self.item(ids)))
    during = []
    with cluster.job(f"{job.name}-other", shards=1) as other_job:
        other_job.optimizer(other)
        export_with(job, tmp_path, lambda model: during.append(in_another_thread(compute)))
        torch.testing.assert_close(during, [compute()], rtol=0, atol=0)
    cluster.delete_job(other_job.name)
