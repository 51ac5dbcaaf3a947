#!/usr/bin/env bash
# deltalake 1.7.0: the change data feed of an UPDATE leaves out rows that the update has changed.
#
# A row is absent if another row had or gets its value. Adding 1 to the ranks 0 to 3 changes four
# rows, but the feed has one pair, from 0 to 4, which is a change that no row has made. A consumer
# that counts changed rows, or pairs the images, is wrong without an error.
#
# Output seen:
#   updated rows: 4
#   feed: [(0, 'update_preimage'), (4, 'update_postimage')]
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" deltalake==1.7.0 pyarrow==27.0.0

cd "$dir"
python3 - <<'PYTHON'
import pyarrow as pa
from deltalake import DeltaTable, write_deltalake

configuration = {"delta.enableChangeDataFeed": "true"}
write_deltalake("ranks", pa.table({"rank": range(4)}), configuration=configuration)
updated = DeltaTable("ranks").update({"rank": "rank + 1"})["num_updated_rows"]
changes = pa.table(DeltaTable("ranks").load_cdf(starting_version=1)).to_pylist()
feed = sorted((change["rank"], change["_change_type"]) for change in changes)
print("updated rows:", updated)
print("feed:", feed)
assert (updated, feed) == (4, [(0, "update_preimage"), (4, "update_postimage")])
PYTHON
