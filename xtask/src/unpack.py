"""Extracts selected files from all wheels in a directory.

Usage: unpack.py DIRECTORY TARGET (FROM TO)...
"""

import os
import shutil
import sys
import zipfile

directory, target, *pairs = sys.argv[1:]
keep = dict(zip(pairs[::2], pairs[1::2]))
found = set()
for wheel in sorted(name for name in os.listdir(directory) if name.endswith(".whl")):
    print("Unpacking", wheel, flush=True)
    with zipfile.ZipFile(os.path.join(directory, wheel)) as archive:
        for entry in archive.infolist():
            name = entry.filename
            source = next((k for k in keep if k == name or k[-1] in "/_" and name.startswith(k)), None)
            if source is None or entry.is_dir():
                continue
            found.add(source)
            path = os.path.join(target, keep[source] + name[len(source):])
            os.makedirs(os.path.dirname(path), exist_ok=True)
            # zipfile verifies the CRC once the entry has been read completely.
            with archive.open(entry) as reader, open(path, "wb") as writer:
                shutil.copyfileobj(reader, writer, 1 << 20)
missing = sorted(set(keep) - found)
if missing:
    sys.exit("files not found in the wheels: " + ", ".join(missing))
