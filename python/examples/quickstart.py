import torch
from torch import nn

import downpour

DATA = "data/datasets/census-income"
schema = downpour.Schema(f"{DATA}.toml")  # Names the label, the IDs and the numeric columns.


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.tables = downpour.nn.EmbeddingBagCollection.from_schema(schema)  # They have no size.
        width = self.tables.output_dim + len(schema.numbers)
        self.mlp = nn.Sequential(nn.Linear(width, 64), nn.ReLU(), nn.Linear(64, 1))

    def forward(self, batch):
        return self.mlp(torch.cat([self.tables(batch.sparse).values(), batch.numbers], 1))[:, 0]


with downpour.connect() as cluster:  # Without an address, this starts a local cluster.
    job, model = cluster.job("census"), Model()
    optimizer = job.optimizer(model, sparse=downpour.optim.Adagrad(lr=0.05))
    for batch in job.loader(f"{DATA}/train.parquet", schema, batch_size=1024):
        loss = nn.functional.binary_cross_entropy_with_logits(model(batch), batch.labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()  # Sends the gradients to the servers.
    print(f"Test AUC: {job.evaluate(f'{DATA}/test.parquet')['auc']:.4f}")
