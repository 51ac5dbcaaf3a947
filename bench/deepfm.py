"""DeepFM in plain PyTorch (Guo et al., 2017), which all benchmarks compare Downpour with."""

import torch
from torch import nn


def logits(embeddings, linear, numbers, mlp, bias=0.0):
    """Returns the sum of the linear terms, the pairwise terms and the MLP, with shape [batch].

    Args:
        embeddings: The vectors of the keys, [batch, fields, dim].
        linear: The linear weights of the keys, [batch, fields, 1].
        numbers: The numeric inputs, [batch, numbers].
        mlp: A function from [batch, fields * dim + numbers] to [batch, 1].
        bias: A further term, for all rows or for each.
    """
    pairs = 0.5 * (embeddings.sum(1).square().sum(1) - embeddings.square().sum((1, 2)))
    deep = mlp(torch.cat([embeddings.flatten(1), numbers], 1))
    return bias + linear.sum((1, 2)) + pairs + deep.squeeze(1)


def relu_mlp(parameters):
    """Returns an MLP, given the weight [inputs, outputs] and the bias of each layer in turn."""

    def mlp(hidden):
        for at in range(0, len(parameters), 2):
            hidden = torch.addmm(
                parameters[at + 1], hidden.relu() if at else hidden, parameters[at]
            )
        return hidden

    return mlp


def linear_layer(inputs, outputs, batch_norm=False):
    """Returns a layer that is initialized as in the built-in models."""
    layer = nn.Linear(inputs, outputs)
    if not batch_norm:
        nn.init.kaiming_uniform_(layer.weight)
    return layer


class DeepFM(nn.Module):
    """The built-in `deepfm` model, with one table. Column 0 of a row is its linear weight."""

    def __init__(
        self, rows, fields, dim, hidden, *, numbers=0, init_std=0.01, batch_norm=False, dropout=0.0
    ):
        super().__init__()
        self.table = nn.Embedding(rows, 1 + dim)
        nn.init.normal_(self.table.weight, std=init_std)
        self.numbers = nn.Parameter(torch.zeros(numbers))
        layers = []
        width = fields * dim + numbers
        for size in hidden:
            norm = nn.BatchNorm1d(size) if batch_norm else nn.Identity()
            layers += [linear_layer(width, size, batch_norm), norm, nn.ReLU(), nn.Dropout(dropout)]
            width = size
        self.deep = nn.Sequential(*layers, linear_layer(width, 1, batch_norm))

    def forward(self, ids, numbers=None):
        if numbers is None:
            numbers = torch.zeros(len(ids), 0)
        linear, embeddings = self.table(ids).split([1, self.table.embedding_dim - 1], 2)
        return logits(embeddings, linear, numbers, self.deep, numbers @ self.numbers)
