"""Random tables give the same samples and keys, whichever tool wrote them and in whichever format.

Every file is compared with the samples that follow from the table's Python values.
"""

import math
import random
import uuid
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest
from support import DIM, Net, fnv1a_mixed, samples, start_spark, stored, train

from downpour.errors import DataError
from downpour.optim import SGD

pytestmark = pytest.mark.full

PIECES = ["a", "b7", "NA", "null", " ", ",", ";", "\t", "'", '"', '""', "\\", '\\"', "\\n", "#"]
LINE_BREAKS = ["\n", "\r\n", "\n\n", '"\n', "\n1,2\n"]
SITES = ["plain", "a b", "x/y", "50%", "%41", "k=v", "a+b", "t:1#?", "[*]", "007", "NULL", None]
START = datetime(2026, 1, 1, tzinfo=timezone.utc)
BOUNDARIES = [0.1, 0.3, 0.7]


def integer(bits, signed=True):
    low = -(1 << bits - 1) if signed else 0
    high = low + (1 << bits) - 1
    return lambda rng: rng.choice([low, high, 0, rng.randint(low, high), rng.randrange(100)])


def text(pieces):
    return lambda rng: "".join(rng.choices(pieces, k=rng.randrange(5)))


def tenth(rng):
    return rng.randrange(10) / 10


def instant(unit, most):
    return lambda rng: START + timedelta(**{unit: rng.randint(-most, most)})


#: The type and the random value of each column.
KEYS = {
    "i8": (pa.int8(), integer(8)),
    "i32": (pa.int32(), integer(32)),
    "i64": (pa.int64(), integer(64)),
    "u64": (pa.uint64(), integer(64, signed=False)),
    "wide": (pa.decimal128(38, 0), lambda rng: Decimal(rng.randint(-(10**37), 10**37))),
    "scaled": (pa.decimal128(38, 18), lambda rng: Decimal(rng.randint(-(10**18), 10**18))),
    "text": (pa.string(), text(PIECES)),
    "uuid": (pa.string(), lambda rng: str(uuid.UUID(int=rng.getrandbits(128)))),
    "flag": (pa.bool_(), lambda rng: rng.random() < 0.5),
    "date": (pa.date32(), lambda rng: date(1970, 1, 1) + timedelta(rng.randint(-999, 30_000))),
    "millis": (pa.timestamp("ms", "UTC"), instant("milliseconds", 10**12)),
    "micros": (pa.timestamp("us", "UTC"), instant("microseconds", 10**15)),
    "site": (pa.string(), lambda rng: rng.choice(SITES)),
    "day": (pa.date32(), lambda rng: date(2026, 12, rng.randint(1, 2))),
}
NUMBERS = {
    "f32": (pa.float32(), lambda rng: rng.gauss(0, 1) * 10 ** rng.randint(-9, 9)),
    "f64": (
        pa.float64(),
        lambda rng: rng.choice([math.nan, rng.gauss(0, 1e6), rng.random() / 1e9]),
    ),
    "price": (pa.decimal128(9, 2), lambda rng: Decimal(rng.randint(-(10**8), 10**8)) / 100),
    "count": (pa.int16(), integer(16)),
}
#: `share` has buckets, and the others are labels.
OTHERS = {
    "share": (pa.float32(), tenth),
    "click": (pa.bool_(), lambda rng: rng.random() < 0.5),
    "rating": (pa.float32(), tenth),
    "answer": (pa.string(), lambda rng: rng.choice(["yes", "no"])),
    "seconds": (pa.int32(), integer(16)),
}
#: Only Parquet has these types.
NESTED = {
    "tags": (pa.list_(pa.string()), lambda rng: rng.choices([*PIECES, None], k=rng.randrange(4))),
    "seen": (pa.list_(pa.int64()), lambda rng: [integer(64)(rng) for _ in range(rng.randrange(6))]),
    "words": (
        pa.map_(pa.string(), pa.float64()),
        lambda rng: [(word, rng.random()) for word in rng.sample(PIECES, rng.randrange(3))],
    ),
    "user": (
        pa.struct({"name": pa.string(), "age": pa.int32()}),
        lambda rng: {"name": rng.choice([*PIECES, None]), "age": rng.randrange(99)},
    ),
    "vector": (pa.list_(pa.float32()), lambda rng: [rng.random() for _ in range(3)]),
}


def spell(value):
    """Returns the text that stands for a value, by the rules in docs/reference/schema.md."""
    if isinstance(value, datetime):
        return f"{value:%F %T.%f}".rstrip("0").removesuffix(".").removesuffix(" 00:00:00")
    if isinstance(value, bool):
        return str(value).lower()
    return str(int(value) if isinstance(value, Decimal) else value)


def keys(table, values):
    """Returns the keys of the values that are not missing, as signed integers."""
    salt = fnv1a_mixed(table)
    found = [fnv1a_mixed(spell(value), salt) for value in values if value not in (None, "")]
    return [key - (key >> 63 << 64) for key in found]


def number(value):
    return 0.0 if value is None or math.isnan(value) else float(np.float32(value))


class Table:
    """A random table in which a tenth of the values are null, with its schema and its samples."""

    def __init__(self, seed, rows=600, nested=False, pieces=PIECES):
        rng = random.Random(seed)
        columns = KEYS | {"text": (pa.string(), text(pieces))} | NUMBERS | OTHERS
        arrays = {"id": pa.array(range(rows))}
        for name, (kind, value) in (columns | NESTED if nested else columns).items():
            nulls = 0.1 if name == "share" or name not in OTHERS else 0
            values = [None if rng.random() < nulls else value(rng) for _ in range(rows)]
            arrays[name] = pa.array(values, kind)
        self.arrow, self.nested = pa.table(arrays), nested
        self.schema = {
            "dim": 1,
            "key": [{"column": "id", "raw": True}, {"columns": list(KEYS)}],
            "bucket": [{"column": "share", "name": "share", "boundaries": BOUNDARIES}],
            "number": [{"columns": list(NUMBERS)}],
            "label": [
                {"column": "click"},
                {"column": "rating", "threshold": 0.3},
                {"column": "answer", "positive": ["yes"]},
                {"column": "seconds", "objective": "regression"},
            ],
        }
        if nested:
            self.schema["key"] += [{"columns": ["tags", "words", "user.name"]}]
            self.schema["key"] += [{"column": "seen", "max_len": 3, "keep": "last"}]
            self.schema["number"] += [{"columns": ["user.age", "vector"]}]
        self.samples = [self.sample(row) for row in self.arrow.to_pylist()]

    def sample(self, row):
        sample = {"id": [row["id"]]} | {name: keys(name, [row[name]]) for name in KEYS}
        share = row["share"]
        bucket = (
            None if share is None else sum(boundary <= round(share, 1) for boundary in BOUNDARIES)
        )
        sample["share"] = keys("share", [bucket])
        numbers = [row[name] for name in NUMBERS]
        labels = [row["click"], round(row["rating"], 1) > 0.3, row["answer"] == "yes"]
        if self.nested:
            user = row["user"] or {}
            sample["tags"] = keys("tags", row["tags"] or [])
            sample["seen"] = keys("seen", (row["seen"] or [])[-3:])
            sample["user.name"] = keys("user.name", [user.get("name")])
            sample["words"] = [(*keys("words", [k]), number(w)) for k, w in row["words"] or []]
            numbers += [user.get("age"), *(row["vector"] or [None] * 3)]
        return sample | {"numbers": list(map(number, numbers)), "labels": [*labels, row["seconds"]]}

    def check(self, path, where="", keep=lambda row: True, **file):
        """Asserts that `path` has this table's samples. `file` is the schema's `[file]` section."""
        found = samples(f"{path}{where}", self.schema | {"file": file}, shuffle=True)
        rows = zip(self.arrow.to_pylist(), self.samples, strict=True)
        rows = [(row, sample) for row, sample in rows if keep(row)]
        assert found["id"] == [sample["id"] for _, sample in rows]
        wrong = {}
        for at, (row, sample) in enumerate(rows):
            for name, expected in sample.items():
                if found[name][at] != expected:
                    wrong.setdefault(name, (row["id"], row.get(name), found[name][at], expected))
        assert not wrong, f"{path}: the first wrong ID, value, result and expected result"


@pytest.fixture(scope="module", params=[1, 2])
def flat(request):
    return Table(request.param, pieces=PIECES + LINE_BREAKS if request.param == 2 else PIECES)


@pytest.fixture(scope="module")
def nested():
    return Table(3, nested=True, pieces=PIECES + LINE_BREAKS)


@pytest.fixture(scope="module")
def large():
    return Table(4, rows=12_000)


@pytest.fixture(scope="module")
def spark():
    with pytest.MonkeyPatch.context() as patch:
        session = start_spark(patch)
        session.conf.set("spark.sql.session.timeZone", "UTC")
        session.conf.set("spark.sql.shuffle.partitions", 2)
        yield session
        session.stop()


def to_spark(spark, table, directory):
    pq.write_table(table.arrow, directory / "source.parquet")
    return spark.read.parquet(str(directory / "source.parquet")).repartition(2)


def to_polars(table):
    return pytest.importorskip("polars").from_arrow(table.arrow)


def copy_with_duckdb(table, path, options, i32="integer"):
    rows = f"select * replace (uuid::uuid as uuid, i32::{i32} as i32) from source"
    with pytest.importorskip("duckdb").connect() as duckdb:
        duckdb.register("source", table.arrow)
        duckdb.sql("set timezone = 'Asia/Kolkata'")
        duckdb.sql(f"copy ({rows}) to '{path}' ({options})")


def cast(table, **types):
    fields = [field.with_type(types.get(field.name, field.type)) for field in table.schema]
    return table.cast(pa.schema(fields))


@pytest.mark.parametrize(
    "options",
    [
        *({"compression": codec} for codec in ["none", "snappy", "gzip", "brotli", "lz4", "zstd"]),
        {"row_group_size": 77, "max_rows_per_page": 10, "write_page_index": True},
        {"data_page_version": "2.0", "max_rows_per_page": 10, "use_dictionary": False},
        {"use_deprecated_int96_timestamps": True, "store_decimal_as_integer": True},
        {"store_schema": False, "use_compliant_nested_type": False, "write_page_checksum": True},
        {
            "use_dictionary": False,
            "column_encoding": {
                "i64": "DELTA_BINARY_PACKED",
                "text": "DELTA_BYTE_ARRAY",
                "site": "DELTA_LENGTH_BYTE_ARRAY",
                "f32": "BYTE_STREAM_SPLIT",
            },
        },
    ],
    ids=str,
)
def test_pyarrow_parquet(nested, tmp_path, options):
    pq.write_table(nested.arrow, tmp_path / "a.parquet", **options)
    nested.check(tmp_path)


def test_other_arrow_types_of_the_same_values(nested, tmp_path):
    table = cast(
        nested.arrow,
        i8=pa.float32(),
        i32=pa.float64(),
        i64=pa.decimal256(50, 5),
        text=pa.large_binary(),
        site=pa.dictionary(pa.int8(), pa.string()),
        answer=pa.string_view(),
        date=pa.date64(),
        millis=pa.timestamp("ns", "America/New_York"),
        micros=pa.timestamp("ns"),
        seen=pa.large_list(pa.int64()),
        vector=pa.list_(pa.float32(), 3),
    )
    uuids = pa.array(
        [text and uuid.UUID(text).bytes for text in table["uuid"].to_pylist()], pa.uuid()
    )
    pq.write_table(table.drop_columns("uuid").append_column("uuid", uuids), tmp_path / "a.parquet")
    nested.check(tmp_path)


@pytest.mark.parametrize("codec", ["uncompressed", "snappy", "gzip", "brotli", "lz4", "zstd"])
def test_polars_and_duckdb_parquet(nested, tmp_path, codec):
    options = {"compression": codec, "row_group_size": 250, "data_page_size": 256}
    to_polars(nested).write_parquet(tmp_path / "polars.parquet", **options)
    nested.check(tmp_path / "polars.parquet")
    path, options = tmp_path / "duckdb.parquet", f"compression {codec}, parquet_version v2"
    copy_with_duckdb(nested, path, f"compression {codec}")
    nested.check(path)
    # DuckDB 2.0.1 does not wrap the deltas of 32-bit integers, so pyarrow 27 cannot read them.
    copy_with_duckdb(nested, path, options)
    with pytest.raises(DataError, match="without that option"):
        nested.check(path)
    copy_with_duckdb(nested, path, options, i32="bigint")
    nested.check(path)


def test_spark_parquet(spark, nested, tmp_path):
    frame = to_spark(spark, nested, tmp_path)
    for codec in ["none", "snappy", "gzip", "lz4", "lz4_raw", "zstd"]:
        frame.write.parquet(str(tmp_path / codec), compression=codec)
        nested.check(tmp_path / codec)
    options = {"parquet.writer.version": "v2", "parquet.page.row.count.limit": 20}
    frame.write.options(**options).parquet(str(tmp_path / "v2"))
    nested.check(tmp_path / "v2")
    spark.conf.set("spark.sql.parquet.writeLegacyFormat", True)
    frame.write.parquet(str(tmp_path / "legacy"))
    spark.conf.unset("spark.sql.parquet.writeLegacyFormat")
    nested.check(tmp_path / "legacy")


def write_text(writer, table, path):
    delimiter = "\t" if ".tsv" in path.suffixes else ","
    codec = {".gz": "gzip", ".zst": "zstd"}.get(path.suffix)
    if writer == "pyarrow":
        with pa.output_stream(path, compression=codec) as out:
            pyarrow.csv.write_csv(table.arrow, out, pyarrow.csv.WriteOptions(delimiter=delimiter))
    elif writer == "polars":
        to_polars(table).write_csv(path, separator=delimiter, compression=codec or "uncompressed")
    elif writer == "pandas":
        # With NumPy's types, pandas would turn integer columns that have nulls into floats.
        frame = table.arrow.to_pandas(types_mapper=pytest.importorskip("pandas").ArrowDtype)
        with pa.output_stream(path, compression=codec) as out:
            out.write(frame.to_csv(sep=delimiter, index=False).encode())
    else:
        copy_with_duckdb(table, path, f"format csv, delimiter '{delimiter}'")


@pytest.mark.parametrize("name", ["a.csv", "a.tsv", "a.csv.gz", "a.tsv.zst"])
@pytest.mark.parametrize("writer", ["pyarrow", "polars", "duckdb", "pandas"])
def test_text(flat, tmp_path, writer, name):
    write_text(writer, flat, tmp_path / name)
    flat.check(tmp_path / name)


#: By default, Spark's CSV writer trims strings and cuts timestamps to milliseconds.
LOSSLESS = {
    "header": True,
    "ignoreLeadingWhiteSpace": False,
    "ignoreTrailingWhiteSpace": False,
    "timestampFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSSXXX",
}


@pytest.mark.parametrize(
    ("options", "file"),
    [
        ({}, {}),
        ({}, {"escape": "\\"}),
        ({"escape": '"', "compression": "gzip"}, {}),
        ({"sep": "\t", "quoteAll": True}, {"delimiter": "\t"}),
        ({"sep": "::"}, {"delimiter": "::"}),
    ],
    ids=str,
)
def test_spark_text(spark, flat, tmp_path, options, file):
    frame = to_spark(spark, flat, tmp_path)
    frame.write.options(**LOSSLESS, **options).csv(str(tmp_path / "out"))
    flat.check(tmp_path / "out", **file)


def check_partitions(table, path):
    table.check(path)
    second = date(2026, 12, 2)
    table.check(path, " where day >= 2026-12-02", lambda row: row["day"] == second)
    table.check(path, " where site in ('x/y', '%41')", lambda row: row["site"] in ("x/y", "%41"))


@pytest.mark.parametrize("writer", ["pyarrow", "polars", "duckdb", "duckdb-csv", "deltalake"])
def test_partitions(flat, tmp_path, writer):
    path, columns = tmp_path / "out", ["day", "site"]
    if writer == "pyarrow":
        pq.write_to_dataset(flat.arrow, path, columns)
    elif writer == "polars":
        to_polars(flat).write_parquet(path, partition_by=columns)
    elif writer == "deltalake":
        # Delta has no unsigned integers.
        table = cast(flat.arrow, u64=pa.decimal128(20, 0))
        pytest.importorskip("deltalake").write_deltalake(path, table, partition_by=columns)
    else:
        kind = "csv" if writer == "duckdb-csv" else "parquet"
        copy_with_duckdb(flat, path, f"format {kind}, partition_by (day, site)")
    check_partitions(flat, path)


def test_spark_partitions(spark, flat, tmp_path):
    frame = to_spark(spark, flat, tmp_path).coalesce(1)
    frame.write.partitionBy("day", "site").parquet(str(tmp_path / "out"))
    check_partitions(flat, tmp_path / "out")


@pytest.mark.parametrize("writer", ["pyarrow", "polars", "duckdb", "deltalake", "spark"])
def test_partition_values_of_every_type(request, tmp_path, writer):
    table, path = Table(5, rows=20), tmp_path / "out"
    columns = ["i64", "scaled", "flag", "date", "millis", "micros", "share", "click"]
    if writer == "pyarrow":
        pq.write_to_dataset(table.arrow, path, columns)
    elif writer == "polars":
        to_polars(table).write_parquet(path, partition_by=columns)
    elif writer == "duckdb":
        copy_with_duckdb(table, path, f"format parquet, partition_by ({', '.join(columns)})")
    elif writer == "deltalake":
        signed = cast(table.arrow, u64=pa.decimal128(20, 0))
        pytest.importorskip("deltalake").write_deltalake(path, signed, partition_by=columns)
    else:
        frame = to_spark(request.getfixturevalue("spark"), table, tmp_path)
        frame.write.partitionBy(*columns).parquet(str(path))
    table.check(path)


def check_split(table, path, monkeypatch, **file):
    table.check(path, **file)
    # The last of eight workers has rows only if there are at least eight tasks.
    with monkeypatch.context() as patch:
        patch.setenv("DOWNPOUR_WORKERS", "8")
        patch.setenv("DOWNPOUR_WORKER", "7")
        assert samples(path, table.schema | {"file": file})


@pytest.mark.parametrize("index", [False, True])
def test_row_group_is_split_into_tasks(tmp_path, monkeypatch, index):
    table, path = Table(6, rows=9_000, nested=True), tmp_path / "a.parquet"
    options = {"write_page_index": index, "data_page_version": "2.0" if index else "1.0"}
    pq.write_table(table.arrow, path, max_rows_per_page=700, **options)
    check_split(table, path, monkeypatch)


@pytest.mark.parametrize(
    ("writer", "name"), [("pyarrow", "a.csv"), ("polars", "a.tsv"), ("duckdb", "a.csv")]
)
def test_text_is_split_into_tasks(large, tmp_path, monkeypatch, writer, name):
    write_text(writer, large, tmp_path / name)
    check_split(large, tmp_path / name, monkeypatch)


def test_spark_text_is_split_into_tasks(spark, large, tmp_path, monkeypatch):
    to_spark(spark, large, tmp_path).write.options(**LOSSLESS).csv(str(tmp_path / "out"))
    check_split(large, tmp_path / "out", monkeypatch)


def test_large_text_with_line_breaks(tmp_path):
    table = Table(7, rows=6_000, pieces=PIECES + LINE_BREAKS)
    write_text("polars", table, tmp_path / "a.csv")
    table.check(tmp_path / "a.csv")


def test_mllib_output_is_read_as_it_is(spark, job, tmp_path):
    from pyspark.ml import Pipeline
    from pyspark.ml.feature import IDF, HashingTF, VectorAssembler, Word2Vec

    rng = random.Random(8)
    words = [[f"w{rng.randrange(30)}" for _ in range(rng.randrange(8))] for _ in range(200)]
    inputs = {f"x{n}": [rng.choice([0.0, rng.random()]) for _ in words] for n in range(6)}
    columns = {"id": range(200), "label": [at % 2 for at in range(200)], "words": words}
    pq.write_table(pa.table(columns | inputs), tmp_path / "source.parquet")
    frame = spark.read.parquet(str(tmp_path / "source.parquet"))
    stages = [
        HashingTF(inputCol="words", outputCol="tf"),
        IDF(inputCol="tf", outputCol="tfidf"),
        Word2Vec(inputCol="words", outputCol="embedding", vectorSize=4, minCount=1, seed=1),
        VectorAssembler(inputCols=list(inputs), outputCol="assembled"),
    ]
    frame = Pipeline(stages=stages).fit(frame).transform(frame)
    frame.write.parquet(str(tmp_path / "out"))
    rows = sorted(frame.collect(), key=lambda row: row.id)
    assert {type(row.assembled).__name__ for row in rows} == {"SparseVector", "DenseVector"}

    schema = {
        "dim": 1,
        "key": [{"columns": ["id", "tfidf", "assembled"], "raw": True}],
        "number": [{"columns": ["embedding", "assembled"]}],
        "label": [{"column": "label"}],
    }
    found = samples(tmp_path / "out", schema)
    for name in ["tfidf", "assembled"]:
        vectors = [row[name].toArray() for row in rows]
        assert found[name] == [
            [(at, number(vector[at])) for at in vector.nonzero()[0]] for vector in vectors
        ]
    dense = [[*row.embedding.toArray(), *row.assembled.toArray()] for row in rows]
    assert found["numbers"] == [list(map(number, row)) for row in dense]

    schema = {"dim": DIM, "key": [{"column": "tfidf", "name": "t", "raw": True}]}
    schema["label"], model = [{"column": "label"}], Net()
    train(model, job.optimizer(model, SGD(0.1), SGD(0.1)), job.loader(tmp_path / "out", schema, 50))
    assert set(stored(job)) == {int(at) for row in rows for at in row.tfidf.indices}
