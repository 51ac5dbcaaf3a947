"""Scores the lists that a recommender serves, beside those of its first stage and of popularity."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import islice

import numpy as np

from downpour import _native
from downpour._evaluation._report import Report
from downpour._recommend._requests import Events

#: The rank of an item that is not in the list.
_UNRANKED = np.iinfo(np.int64).max


def _metrics(
    events: Events, lists: Iterable[Sequence[int]], cutoffs: Sequence[int]
) -> dict[str, float | None]:
    ranks: list[int] = []
    lengths = []
    for query, items in zip(events.queries, lists, strict=True):
        places = {item: place for place, item in enumerate(items)}
        # Each item that the catalog lacks is a miss of its own.
        relevant = [*{*query.items} - {-1}, *[-1] * query.items.count(-1)]
        ranks += (places.get(item, _UNRANKED) for item in relevant)
        lengths.append(len(relevant))
    ranking = _native.Ranking(cutoffs)
    ranking.add_ranks(np.array(ranks, np.int64), np.array(lengths, np.int64))
    return ranking.by_name()


def evaluate(
    native: _native.Recommender,
    events: Events,
    cutoffs: Sequence[int],
    ranker: str | None,
    request: Mapping[str, object],
) -> Report:
    k = max(cutoffs)

    def metrics(**fields: object) -> dict[str, float | None]:
        answers = events.answers(k=k, **fields)
        return _metrics(events, (found.items.tolist() for found in answers), cutoffs)

    report = Report(
        samples=sum(len(query.events) for query in events.queries),
        items=len(events.catalog),
        seen_targets=events.seen_targets,
        absent_targets=events.absent_targets,
        **metrics(ranker=ranker, **request),
    )
    if ranker is not None:
        report["retriever"] = metrics(filter=request.get("filter"))
    if (order := native.popular()) is not None and "filter" not in request:
        lists = (
            list(islice((item for item in order if item not in query.excluded), k))
            for query in events.queries
        )
        report["popularity"] = _metrics(events, lists, cutoffs)
    name = f"recall@{cutoffs[0]}"
    for baseline in ("retriever", "popularity"):
        if (other := report.get(baseline, {}).get(name)) is not None and other > report[name]:
            warning = (
                f"the lists have a {name} of {report[name]:.4g}, but {other:.4g} by {baseline}"
            )
            report.setdefault("warnings", []).append(f"{warning} alone; do not serve this model")
    return report
