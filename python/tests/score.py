#!/usr/bin/env python3
"""Scores data with an exported model and prints one line per row, with one value per label.

Tests compare Downpour's scores with this second implementation of the export format, which shares no code with it.

    score.py [--predictions] EXPORT_DIRECTORY DATA

DATA is a Parquet, CSV or TSV file, or a folder of them, which may have Hive partitions.
The values are the model's raw outputs. With --predictions, the logits of binary labels become probabilities.
See docs/reference/export-format.md for the format, and docs/reference/schema.md for how values become keys.
"""

import bisect, collections, datetime, decimal, functools, json, math, pathlib, re, statistics, sys, urllib.parse, uuid
import numpy as np, pyarrow as pa, pyarrow.parquet as pq
from safetensors.numpy import load_file

directory, data = (argument for argument in sys.argv[1:] if argument != "--predictions")
spec = json.load(open(f"{directory}/features.json"))
if spec.get("model") not in ("lr", "deepfm"):
    sys.exit(f"{directory} is not a built-in model; score it with `psctl predict`")
dense_weights = {name[4:]: x for name, x in load_file(f"{directory}/dense.safetensors").items()}
if spec.get("encoding") != 2:
    sys.exit(f"{directory} does not have encoding 2; export the model again")
MASK64 = (1 << 64) - 1
offset, prime, (m1, m2), stream_increment = (spec["hash"][x] for x in ("offset", "prime", "mix", "stream"))


def mix(z):
    """Applies the SplitMix64 finalizer to an integer or a uint64 array."""
    z = (z ^ z >> 30) * m1 & MASK64
    z = (z ^ z >> 27) * m2 & MASK64
    return z ^ z >> 31


def fnv(data, h=offset):
    return functools.reduce(lambda h, byte: (h ^ byte) * prime & MASK64, data, h)


# Reading. A value is None, bytes, a bool, a number, a Moment, a list, a Bag (from a map) or a dict (from a struct).
Moment = collections.namedtuple("Moment", "seconds nanos has_date")
Bag = collections.namedtuple("Bag", "keys weights")
EPOCH = datetime.datetime(1970, 1, 1)


def decode(x, has_uuids):
    """Converts an Arrow array to a list of values."""
    t, kind = x.type, pa.types
    where_valid = lambda values: [v if valid else None for v, valid in zip(values, x.is_valid().to_pylist())]
    if isinstance(t, pa.BaseExtensionType):
        return decode(x.storage, has_uuids)
    if kind.is_dictionary(t):
        return decode(x.dictionary_decode(), has_uuids)
    if kind.is_struct(t):
        fields = [decode(field, has_uuids) for field in x.flatten()]
        return where_valid(dict(zip((field.name for field in t), row)) for row in zip(*fields))
    if kind.is_map(t):
        keys, weights, ends = decode(x.keys, has_uuids), decode(x.items, has_uuids), x.offsets.to_pylist()
        return where_valid(Bag(keys[a:b], weights[a:b]) for a, b in zip(ends, ends[1:]))
    if kind.is_nested(t):
        items = iter(decode(x.flatten(), has_uuids))
        return where_valid([next(items) for _ in range(n or 0)] for n in x.value_lengths().to_pylist())
    if kind.is_temporal(t):
        x = x.cast(pa.date32()) if kind.is_date(t) else x
        ticks = x.cast(pa.int32() if x.type.bit_width == 32 else pa.int64()).to_pylist()
        nanos = 86400 * 10**9 if kind.is_date(t) else {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}[t.unit]
        if kind.is_duration(t):
            return where_valid(np.float64(v or 0) / (10**9 // nanos) for v in ticks)
        return where_valid(Moment(*divmod((v or 0) * nanos, 10**9), not kind.is_time(t)) for v in ticks)
    if kind.is_floating(t):
        return where_valid(x.to_numpy(zero_copy_only=False))
    values = x.to_pylist()
    if has_uuids and t == pa.binary(16):
        values = [v and str(uuid.UUID(bytes=v)) for v in values]
    return [v.encode() if isinstance(v, str) else v for v in values]


def read_parquet(path):
    """Returns the number of rows, and a function that decodes each column."""
    file = pq.ParquetFile(path, coerce_int96_timestamp_unit="us")
    uuids = [column.path + "." for column in file.schema if column.logical_type.type == "UUID"]
    read = lambda name: [
        v for x in file.read([name])[name].chunks for v in decode(x, any(prefix.startswith(name + ".") for prefix in uuids))
    ]
    return file.metadata.num_rows, {name: functools.partial(read, name) for name in file.schema_arrow.names}


def expand(names):
    """Expands ranges of columns, such as C1..C26."""
    for name in [names] if isinstance(names, str) else names:
        if m := re.fullmatch(r"(.*?)(\d+)\.\.\1(\d+)", name):
            width = len(m[2]) if m[2][0] == "0" else 0
            yield from (m[1] + str(i).zfill(width) for i in range(int(m[2]), int(m[3]) + 1))
        else:
            yield name


def read_text(path, is_tsv, options):
    """Like read_parquet. Each row is read with the first kind of quoting that makes it valid."""
    quotes, escape, trim = options.get("quotes"), options.get("escape"), options.get("trim")
    is_from_spark = path.name.startswith("part-") and "c000" in path.name
    escapes = [escape] if escape else ["\\", '"'] if is_from_spark else ['"', "\\"]
    if quotes is False or (is_tsv and quotes is None and not escape):
        escapes = [None] if quotes is False else escapes + [None]
    delimiter = re.escape(options.get("delimiter", "\t" if is_tsv else ","))
    space, end = rf"(?:(?!{delimiter})[ \t])*" if trim else "", rf"(?:(?P<more>{delimiter})|\r?\n|\r?\Z)"
    inside = {'"': r'(?:[^"]|"")*', "\\": r'(?:[^"\\]|\\["\\]|\\(?!["\\]))*'}
    quoted = lambda escape: rf'{space}"(?P<quoted>{inside[escape]})"{space}|(?!{space}")' if escape else ""
    fields = {escape: re.compile(rf"(?:{quoted(escape)}(?P<plain>(?:(?!{delimiter}).)*?)){end}") for escape in escapes}
    text = path.read_bytes().decode("utf-8-sig", "surrogateescape")

    def parse(at, escape):
        row = []
        while m := fields[escape].match(text, at):
            if m["plain"] is None:
                row.append(re.sub('"(")' if escape == '"' else r'\\(["\\])', r"\1", m["quoted"]))
            else:
                row.append(m["plain"].strip(" \t\r\f") if trim else m["plain"])
            at = m.end()
            if not m["more"]:
                return row, at

    names, has_header = list(expand(options.get("columns", []))), options.get("header", "columns" not in options)
    rows, at = [], 0
    while at < len(text):
        if len(names) != 1 and text[at] in "\r\n":
            at += 1
            continue
        valid = [parsed for escape in escapes if (parsed := parse(at, escape)) and (not names or len(parsed[0]) == len(names))]
        if not valid:
            sys.exit(f"{path}: row {text.count(chr(10), 0, at) + 1} has invalid quotes or the wrong number of fields")
        row, at = min(valid, key=lambda parsed: parsed[1])
        if has_header:
            names, has_header = row if not names or sorted(row) == sorted(names) else names, False
        else:
            rows.append(row)
    read = lambda at: [row[at].encode(errors="surrogateescape") for row in rows]
    return len(rows), {name: functools.partial(read, at) for at, name in enumerate(names)}


def read(path):
    """Reads one file, and adds the values in the names of its partition folders."""
    options = spec.get("schema", {}).get("file", {})
    kind = {".parquet": "parquet", ".pq": "parquet", ".csv": "csv", ".tsv": "tsv", ".tab": "tsv"}.get(path.suffix)
    kind = "parquet" if kind == "parquet" else options.get("format", kind)
    if kind not in ("parquet", "csv", "tsv"):
        sys.exit(f"{path} is not a Parquet, CSV or TSV file; convert it, or remove it from the folder")
    rows, columns = read_parquet(path) if kind == "parquet" else read_text(path, kind == "tsv", options)
    for name, _, value in (folder.partition("=") for folder in path.parent.parts if "=" in folder):
        value = None if value == "__HIVE_DEFAULT_PARTITION__" else urllib.parse.unquote_to_bytes(value)
        columns.setdefault(urllib.parse.unquote(name), lambda value=value: [value] * rows)
    return path, rows, columns


def find(path):
    if not path.is_dir():
        return [path]
    if (path / "_delta_log").exists() or any(path.parent.glob("metadata/*.metadata.json")):
        sys.exit(f"{path} is a Delta or Iceberg table, whose files include deleted rows; write its rows to Parquet")
    children = [child for child in path.iterdir() if child.name[0] not in "._" or (child.is_dir() and "=" in child.name)]
    return [file for child in children for file in find(child) if file.stat().st_size]


files = [file for file in map(read, sorted(find(pathlib.Path(data)), key=str)) if file[1]]
row_count = sum(rows for _, rows, _ in files)
if not row_count:
    sys.exit(f"{data} has no rows")


def field(v, name):
    """Returns a field of a struct, or of each struct in a list."""
    if isinstance(v, list):
        return [field(item, name) for item in v]
    head, _, rest = name.partition(".")
    return None if v is None else v[name] if name in v else field(v[head], rest)


@functools.cache
def column(name):
    values = []
    for path, _, columns in files:
        root = max((prefix for prefix in columns if (name + ".").startswith(prefix + ".")), key=len, default=None)
        if root is None:
            sys.exit(f"{path} has no column {name!r}")
        values += [v if root == name else field(v, name[len(root) + 1 :]) for v in columns[root]()]
    return values


# Values as text and as numbers.
ZONE = rb"(?:Z| UTC|(?P<sign>[+-])(?P<zh>[01]\d|2[0-3])(?::?(?P<zm>[0-5]\d))?)?"
CLOCK = rb"(?P<h>[01]\d|2[0-3]):(?P<m>[0-5]\d)(?::(?P<s>[0-5]\d)(?:\.(?P<f>\d{1,9}))?)?" + ZONE
TIMESTAMP, TIME = re.compile(rb"(?P<date>\d{4}-\d\d-\d\d)(?:[T ]" + CLOCK + rb")?"), re.compile(CLOCK)
WHOLE = re.compile(rb"-?(?:0|[1-9]\d*)(?:\.\d+(?:[eE][+-]?\d\d?)?|[eE][+-]\d\d?)")
UUID = re.compile(rb"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
WORDS = {b"True": b"true", b"TRUE": b"true", b"False": b"false", b"FALSE": b"false", b"-0": b"0"}
WORDS |= {b"NaN": b"", b"nan": b"", b"-nan": b""}


def parse_moment(text):
    m = TIMESTAMP.fullmatch(text) or TIME.fullmatch(text)
    if not m or (m.re is TIME and not m["s"]):
        return None
    h, minute, s, zh, zm = (int(m[part] or 0) for part in ("h", "m", "s", "zh", "zm"))
    seconds = h * 3600 + minute * 60 + s + (zh * 3600 + zm * 60) * (1 if m["sign"] == b"-" else -1)
    nanos = int((m["f"] or b"").ljust(9, b"0"))
    if m.re is TIME:
        return Moment(seconds % 86400, nanos, False)
    try:
        at = datetime.datetime.fromisoformat(m["date"].decode()) + datetime.timedelta(seconds=seconds)
    except (ValueError, OverflowError):
        return None
    return Moment((at - EPOCH) // datetime.timedelta(seconds=1), nanos, True)


def canonical(v):
    """Returns the bytes that are hashed for a value. They are empty for NaN."""
    if isinstance(v, Moment):
        date, time = (EPOCH + datetime.timedelta(seconds=v.seconds)).isoformat().split("T")
        time += f".{v.nanos:09}".rstrip("0").rstrip(".")
        return (time if not v.has_date else date if time == "00:00:00" else f"{date} {time}").encode()
    if isinstance(v, bool):
        return b"true" if v else b"false"
    if not isinstance(v, bytes):
        if v != v:
            return b""
        if v != int(v) or isinstance(v, np.floating) and abs(int(v)) >= 2 << np.finfo(v).nmant:
            raise ValueError(f"{v} cannot be a key: it is not an integer, or is a float that may have lost digits")
        return str(int(v)).encode()
    if WHOLE.fullmatch(v) and (x := decimal.Decimal(v.decode())) == int(x):
        is_float = b"e" in v.lower() or (v.endswith(b".0") and abs(int(x)) < 10**16)
        if is_float and 2**53 <= abs(int(x)) < 10**20:
            raise ValueError(f"{v.decode()} cannot be a key: it is a float that may have lost digits")
        return v if is_float and abs(int(x)) >= 10**20 else str(int(x)).encode()
    if moment := parse_moment(v):
        return canonical(moment)
    return v.lower() if UUID.fullmatch(v) else WORDS.get(v, v)


def attempt(function, v):
    try:
        return function(v)
    except (ValueError, OverflowError):
        return None


if "missing_by_column" in spec:
    raise SystemExit("this script does not support missing values for single columns")
MISSING = {b"", *(word.encode() for word in spec["missing"])}
MISSING_NUMBERS = [x for word in spec["missing"] if (x := attempt(float, word)) is not None]
MISSING |= {attempt(canonical, word) for word in MISSING} - {None}
MISSING |= {word for digit, word in ((b"1", b"true"), (b"0", b"false")) if digit in MISSING}


def is_missing_number(x):
    with np.errstate(over="ignore"):
        return x != x or any(type(x)(word) == x for word in MISSING_NUMBERS)


def to_bytes(v):
    """Returns the bytes to hash, or None if the value is missing."""
    is_fraction = isinstance(v, decimal.Decimal) and v != int(v)
    if v is None or (isinstance(v, bytes) and v in MISSING):
        return None
    if (isinstance(v, np.floating) and is_missing_number(v)) or (is_fraction and is_missing_number(float(v))):
        return None
    text = canonical(v)
    return None if text in MISSING else text


def to_float(v):
    """Returns a number in the precision of its column, or NaN for a null."""
    if isinstance(v, bytes) and attempt(float, v) is None:
        word = WORDS.get(v.strip(), v.strip())
        v = word == b"true" if word in (b"true", b"false") else parse_moment(word) or v
    if isinstance(v, Moment):
        return v.seconds + v.nanos / 1e9
    return math.nan if v is None else v if isinstance(v, np.floating) else float(v)


def to_number(v):
    """Like to_float, but returns None if the value is missing."""
    is_word = isinstance(v, (bool, Moment)) or (isinstance(v, bytes) and attempt(float, v) is None)
    if (isinstance(v, bytes) and v in MISSING) or (is_word and attempt(canonical, v) in MISSING):
        return None
    x = to_float(v)
    if not is_word and is_missing_number(x):
        return None
    if math.isinf(x):
        raise ValueError(f"{v} is not a finite number")
    return x


def entries(vector):
    """Returns the length of a Spark vector, and its (index, value) pairs."""
    values = list(map(to_float, vector["values"]))
    if vector["type"] == 1:
        return len(values), list(enumerate(values))
    return vector["size"], list(zip(vector["indices"], values))


def comparable(x):
    """Returns the decimal that a float stands for, also if it was widened from 32 bits."""
    x = float(str(x))
    short = float(f"{x:.5e}")
    return short if x % 1 and float(np.float32(short)) == x else x


def bucket(b):
    index = lambda x: str(bisect.bisect_right(b["boundaries"], comparable(x))).encode()
    return [None if x is None else index(x) for x in map(to_number, column(b["column"]))]


def pairs(v, weights, separator):
    """Returns the (bytes, weight) pairs of one row. The bytes of a missing value are None."""
    if isinstance(v, dict):
        return [(str(i).encode(), x) for i, x in entries(v)[1] if x == x and x != 0]
    if isinstance(v, Bag):
        return [(to_bytes(key), x) for key, x in zip(v.keys, map(to_float, v.weights)) if x == x]
    if v is None or (separator and isinstance(v, bytes) and (v in MISSING or attempt(canonical, v) in MISSING)):
        return []

    def as_list(value):
        if separator and isinstance(value, bytes):
            return value.split(separator.encode())
        return value if isinstance(value, list) else [value]

    keys = list(map(to_bytes, as_list(v)))
    weights = [1.0] * len(keys) if weights is None else as_list(weights)
    if len(keys) != len(weights):
        raise ValueError(f"found {len(keys)} keys but {len(weights)} weights")
    return [(key, to_float(w)) for key, w in zip(keys, weights) if key is not None]


def values(f):
    """Returns the (value, weight) pairs of each row. A value is the bytes of a key, or a tuple of them for a cross."""
    if "bucket" in f:
        bags = [[(v, 1.0)] for v in bucket(f["bucket"])]
    elif "cross" in f:
        parts = (bucket(p) if "boundaries" in p else map(to_bytes, column(p["column"])) for p in f["cross"])
        bags = [[(v if None not in v else None, 1.0)] for v in zip(*parts)]
    else:
        weights = column(f["weights"]) if "weights" in f else [None] * row_count
        bags = [pairs(v, w, f.get("separator")) for v, w in zip(column(f["column"]), weights)]
    if f.get("newest_first"):
        bags = [list(bag)[::-1] for bag in bags]
    kept = slice(-f["max_len"], None) if f.get("keep") == "last" else slice(f.get("max_len"))
    return [[(v, float(w)) for v, w in bag if v is not None][kept] for bag in bags]


def key_function(f):
    """Returns a memoized function that maps a feature value to its key."""
    if f["salt"] is None:
        return lambda v: int({b"true": 1, b"false": 0}.get(v, v)) & MASK64
    basis, cache = mix(fnv(f["salt"].encode())), {}
    hash_value = (
        (lambda v: functools.reduce(lambda h, part: mix(h ^ mix(fnv(part))), v, basis))
        if "cross" in f
        else (lambda v: mix(fnv(v, basis)))
    )
    return lambda v: cache[v] if v in cache else cache.setdefault(v, hash_value(v))


def initial_rows(t, keys):
    """Computes the initial rows, which are used for keys that are not in the export."""
    init, dim = {"constant": 0} if spec.get("unseen") == "zero" else t["init"], t["dim"]
    if "constant" in init:
        return np.full((len(keys), dim), init["constant"], np.float32)
    bits = mix(
        mix(keys ^ mix(spec["seed"] ^ mix(t["salt"])))[:, None]
        + np.arange(1, dim + 1, dtype=np.uint64) * np.uint64(stream_increment)
    )
    if "low" in init:
        return (init["low"] + (init["high"] - init["low"]) * ((bits >> 40) * 2.0**-24)).astype(np.float32)
    quantile = np.vectorize(statistics.NormalDist().inv_cdf, otypes=[np.float64])
    return (init["mean"] + init["std"] * quantile(((bits >> 12) * 2 + 1) * 2.0**-53)).astype(np.float32)


tables = {name: load_file(f"{directory}/{t['file']}") for name, t in spec["tables"].items()}


def stored_rows(table, at):
    """Returns rows as 32-bit floats. An 8-bit row has its own scale and offset."""
    rows = table["rows"][at].astype(np.float32)
    return rows * table["scales"][at, :1] + table["scales"][at, 1:] if "scales" in table else rows


def projected(rows, projection):
    """Applies a table's limit on the norm, if it has one."""
    if projection is None:
        return rows
    vectors = rows.reshape(-1, projection["width"] or rows.shape[1]).astype(np.float64)
    norms = np.linalg.norm(vectors, projection["norm_type"], axis=1, keepdims=True)
    is_scaled = norms > (0 if projection["is_fixed"] else projection["norm"])
    factors = np.divide(projection["norm"], norms, out=np.ones_like(norms), where=is_scaled)
    return (vectors * factors).astype(np.float32).reshape(rows.shape)


def pooled(f):
    t, key = spec["tables"][f["table"]], key_function(f)
    bags = [[(key(v), w) for v, w in bag] for bag in values(f)]
    row = np.array([i for i, bag in enumerate(bags) for _ in bag], np.int64)
    keys, inverse = np.unique(np.array([k for bag in bags for k, _ in bag], np.uint64), return_inverse=True)
    stored_keys, rows = tables[f["table"]]["keys"], initial_rows(t, keys)
    position = np.minimum(np.searchsorted(stored_keys, keys), max(len(stored_keys) - 1, 0))
    if len(stored_keys):
        rows[stored_keys[position] == keys] = stored_rows(tables[f["table"]], position[stored_keys[position] == keys])
    rows = projected(rows, t.get("projection"))
    weight = np.array([w for bag in bags for _, w in bag], np.float32)

    def sum_by_bag(x):
        sums = np.zeros((len(bags), *x.shape[1:]), np.float32)
        np.add.at(sums, row, x)
        return sums

    if f["pool"] in ("mean", "sqrtn"):
        divisor = (sum_by_bag(weight) if f["pool"] == "mean" else np.sqrt(sum_by_bag(weight**2)))[row]
        # A bag whose weights cancel out is pooled to zeros.
        is_usable = abs(divisor) > 1e-6 * sum_by_bag(abs(weight))[row]
        weight = np.divide(weight, divisor, out=np.zeros_like(weight), where=is_usable)
    return sum_by_bag(rows[inverse] * weight[:, None])


def numbers(n):
    """Returns the inputs of one entry, with shape [rows, length]."""
    length = n.get("length", 1)

    def elements(v):
        if isinstance(v, dict):
            size, stored = entries(v)
            stored = {i: x if x == x else None for i, x in stored}
            return [stored.get(i, 0.0) for i in range(size)]
        return [None] * length if v is None else list(map(to_number, v if "length" in n else [v]))

    rows = list(map(elements, column(n["column"])))
    assert all(len(row) == length for row in rows), f"column {n['column']}: expected lists of {length} numbers"
    x = [None if v is None else float(v) for row in rows for v in row]
    x = [
        n["default"] if v is None else ((np.sign(v) * np.log1p(abs(v)) if n["log"] else v) - n["mean"]) / n["std"]
        for v in x
    ]
    return np.array(x, np.float64).astype(np.float32).reshape(-1, length)


def normalize(x, name):
    """Applies a layer's batch or layer normalization, if it has one."""
    if f"{name}.weight" not in dense_weights:
        return x
    if f"{name}.running_mean" in dense_weights:
        mean, variance = dense_weights[f"{name}.running_mean"], dense_weights[f"{name}.running_var"]
    else:
        mean = x.mean(1, keepdims=True)
        variance = x.var(1, keepdims=True)
    return (x - mean) / np.sqrt(variance + 1e-5) * dense_weights[f"{name}.weight"] + dense_weights[f"{name}.bias"]


def mlp(x, i=0):
    x = x @ dense_weights[f"deep.{i}.weight"].T + dense_weights[f"deep.{i}.bias"]
    return mlp(normalize(x, f"deep.{i}.norm").clip(0), i + 1) if f"deep.{i + 1}.weight" in dense_weights else x


# If the objectives differ, only the binary labels receive the linear and pairwise terms of the keys.
binary = [objective == "binary" for objective in spec.get("objectives", [])]
shared = np.array(binary, np.float32) if len(set(binary)) > 1 else 1
x = [pooled(f) for f in spec["features"]]
dense = np.concatenate([np.zeros((row_count, 0), np.float32)] + [numbers(n) for n in spec["numbers"]], 1)
if spec["model"] == "lr":
    out = np.concatenate([*x, dense * dense_weights.get("numbers", 1)], 1).sum(1) + dense_weights["bias"]
else:
    v = np.stack(x, 1)
    pairs = (v[:, :, 1:].sum(1) ** 2 - (v[:, :, 1:] ** 2).sum(1)).sum(1, keepdims=True) / 2
    out = (
        mlp(np.concatenate([v[:, :, 1:].reshape(row_count, -1), dense], 1))
        + (v[:, :, 0].sum(1, keepdims=True) + pairs) * shared
        + (dense @ dense_weights["numbers"] if "numbers" in dense_weights else 0)
    )
out = out.reshape(row_count, -1)
for at, label in enumerate(spec.get("schema", {}).get("label", [])):
    out[:, at] += np.log(label.get("negative_sampling_rate", 1))
if "--predictions" in sys.argv:
    if not binary:
        sys.exit(f"{directory}/features.json has no objectives; export the model again, or omit --predictions")
    out = np.where(binary, np.exp(-np.logaddexp(0, -out)), out)
for row in out.tolist():
    print(*row)
