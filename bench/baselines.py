"""The simple recommenders that the retrievers of the benchmark `quality` have to beat.

Each takes the training rows and their users-by-items matrix. It returns scores of that shape.
"""

import numpy as np
import pandas as pd
from scipy import linalg, sparse

EASE_PENALTY = 250
#: The number of queries whose scores are in memory at a time.
QUERIES = 1000


def popularity(train, chosen):
    return np.broadcast_to(chosen.sum(0), chosen.shape)


def recent_popularity(train, chosen):
    """Counts only the last tenth of the training events."""
    recent = train[train.time >= train.time.quantile(0.9)]
    return np.broadcast_to(np.bincount(recent["item"], minlength=chosen.shape[1]), chosen.shape)


def ease(train, chosen):
    """Steck, "Embarrassingly Shallow Autoencoders for Sparse Data", WWW 2019.

    With P = (X'X + penalty I)^-1, the scores are X - X P / diag(P). These tasks have fewer users
    than items, so X P is computed as (X X' + penalty I)^-1 X.
    """
    gram = (chosen @ chosen.T).toarray()
    gram[np.diag_indices_from(gram)] += EASE_PENALTY
    product = linalg.inv(gram, overwrite_a=True) @ chosen
    diagonal = (1 - chosen.multiply(product).sum(0)) / EASE_PENALTY
    return chosen - product / diagonal


MODELS = {"popularity": popularity, "recent-popularity": recent_popularity, "EASE": ease}


def items_of(frame, owners, columns, shape):
    """Returns a matrix that has a 1 for each owner of a row and each item in its `columns`."""
    rows = frame.set_axis(owners)
    items = pd.concat([rows[name].explode().dropna() for name in columns if name in rows])
    ones = np.ones(len(items), np.float32)
    return sparse.csr_array((ones, (items.index, items.astype(int))), shape).sign()


def recalls(model, seen, test, cutoffs):
    """Returns the recall of a model that is trained on `seen[0]`, without the items of `seen`.

    As in `job.evaluate`, a query is a row if the rows have histories, and otherwise a user.
    """
    everything = pd.concat([*seen, test])
    listed = everything.get("history", everything["item"]).explode()
    item_count = int(max(everything["item"].max(), listed.dropna().max())) + 1
    shape = (everything.user.max() + 1, item_count)
    known = [items_of(frame, frame.user, ["item", "history"], shape) for frame in seen]
    scores = model(seen[0], known[0])
    has_histories = "history" in test
    queries = np.arange(len(test)) if has_histories else test.user.factorize()[0]
    users = test.user.groupby(queries).first().to_numpy()
    relevant = items_of(test, queries, ["item"], (len(users), item_count))
    excluded = sum(known)[users]
    if has_histories:
        excluded += items_of(test, queries, ["history"], relevant.shape)
    hits = []
    for start in range(0, len(users), QUERIES):
        part = slice(start, start + QUERIES)
        allowed = np.where(excluded[part].toarray(), -np.inf, scores[users[part]])
        best = np.argsort(-allowed, axis=1, kind="stable")[:, : max(cutoffs)]
        hits.append(np.take_along_axis(relevant[part].toarray(), best, 1))
    shares = np.concatenate(hits) / relevant.sum(1)[:, None]
    return {f"recall@{k}": float(shares[:, :k].sum(1).mean()) for k in cutoffs}
