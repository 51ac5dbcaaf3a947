"""A worker of quality.py on the CUDA stub. It reads its run from stdin and prints its staleness."""

import pickle
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "python/tests"))

import stub_cuda  # noqa: F401  # isort: skip

import torch
from slow_gpu import holding_downloads

import downpour

#: The last step of an epoch has no later one, so its download ends after this time, in seconds.
HOLD = 2.0


def main():
    address, name, schema, data, options = pickle.load(sys.stdin.buffer)
    torch.set_num_threads(1)
    torch.manual_seed(options["seed"])
    model = getattr(downpour.models, name)(schema).cuda()
    with (
        downpour.connect(address) as cluster,
        cluster.job("quality", shards=2, seed=options["seed"]) as job,
        holding_downloads(HOLD),
    ):
        job.fit(model, data, progress=False, **options)
        print(job.staleness)


if __name__ == "__main__":
    main()
