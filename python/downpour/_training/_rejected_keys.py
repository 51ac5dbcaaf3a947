"""What the tables that evict have lost because their servers had no memory for new keys."""

from typing import TypedDict

from downpour import _native


class RejectedKeys(TypedDict):
    """See `Job.rejected_keys`."""

    dropped_updates: int
    share: float
    remedy: str


def rejected_keys_of(rejected: _native.RejectedKeys | None) -> RejectedKeys | None:
    if rejected is None:
        return None
    return RejectedKeys(
        dropped_updates=rejected.dropped_updates, share=rejected.share, remedy=rejected.remedy
    )
