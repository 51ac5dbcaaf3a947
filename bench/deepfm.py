"""DeepFM in plain PyTorch (Guo et al., 2017), for the baselines of training and serving."""

import torch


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
