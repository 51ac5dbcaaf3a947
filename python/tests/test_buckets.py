"""Tests exports and data in a bucket that throttles, loses answers or is slow, on a mock of S3."""

import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

import pytest

import downpour

SCHEMA = {"dim": 1, "key": [{"column": "item"}]}
DATE = "<LastModified>2027-01-01T00:00:00Z</LastModified>"


class Bucket(BaseHTTPRequestHandler):
    """Has one bucket. The server's `fault(method, key, body)` may return a status to answer."""

    def log_message(self, *_):
        pass

    def answer(self, status, body=b"", **headers):
        self.send_response(status)
        headers |= {"Content-Length": len(body), "ETag": '"0"'}
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        for start in range(0, len(body) * (self.command != "HEAD"), self.server.chunk):
            self.wfile.write(body[start : start + self.server.chunk])
            time.sleep(self.server.pause * (status == 206))

    def listing(self, query):
        prefix, delimiter = (query.get(name, [""])[0] for name in ("prefix", "delimiter"))
        entries = set()
        for key in (key for key in list(self.server.objects) if key.startswith(prefix)):
            folder, found, _ = key.removeprefix(prefix).partition(delimiter or "\0")
            if found:
                name = escape(prefix + folder + found)
                entries.add(f"<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>")
            else:
                size = f"<Size>{len(self.server.objects[key])}</Size>"
                entries.add(f"<Contents><Key>{escape(key)}</Key>{size}{DATE}</Contents>")
        return f"<ListBucketResult>{''.join(sorted(entries))}</ListBucketResult>".encode()

    def handle_any(self):
        objects = self.server.objects
        url = urlsplit(self.path)
        key = unquote(url.path).removeprefix("/bucket").removeprefix("/")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if status := self.server.fault(self.command, key, body):
            self.answer(status)
        elif self.command == "POST":
            key = body.decode().partition("<Key>")[2].partition("</Key>")[0]
            objects.pop(key, None)
            self.answer(
                200, f"<DeleteResult><Deleted><Key>{key}</Key></Deleted></DeleteResult>".encode()
            )
        elif self.command == "PUT":
            self.answer(200 if objects.setdefault(key, body) is body else 412)
        elif "list-type" in url.query:
            self.answer(200, self.listing(parse_qs(url.query)))
        elif key not in objects:
            self.answer(404)
        elif span := self.headers.get("Range"):
            first, last = map(int, span.removeprefix("bytes=").split("-"))
            part = objects[key][first : last + 1]
            where = f"bytes {first}-{first + len(part) - 1}/{len(objects[key])}"
            self.answer(206, part, **{"Content-Range": where})
        else:
            self.answer(200, objects[key])

    do_GET = do_HEAD = do_PUT = do_POST = handle_any


@pytest.fixture
def bucket(monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), Bucket) as server:
        vars(server).update(objects={}, fault=lambda *_: None, chunk=1 << 20, pause=0)
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        settings = {"ENDPOINT": f"http://127.0.0.1:{server.server_port}", "ALLOW_HTTP": "true"}
        settings |= {"ACCESS_KEY_ID": "id", "SECRET_ACCESS_KEY": "key", "REGION": "here"}
        for name, value in settings.items():
            monkeypatch.setenv(f"AWS_{name}", value)
        yield server
        server.shutdown()


@pytest.fixture
def export(job):
    job.optimizer(downpour.nn.Embedding("item", 1))
    job.table("item").write([7], [[0.5]])
    return lambda place: job.export(f"s3://bucket/{place}", weights_only=True)


def row_in(cluster, job, place):
    with cluster.job(f"{job.name}-copy", warm_start=f"s3://bucket/{place}", fresh=True) as copy:
        copy.optimizer(downpour.nn.Embedding("item", 1))
        return copy.table("item").read([7]).item()


@pytest.mark.parametrize("fault", ["lost answer", "conflict", "throttling"])
def test_an_export_outlasts_a_fault(cluster, job, bucket, export, fault):
    times = []

    def fail(method, key, body):
        if (method, key) != ("PUT", "model/features.json"):
            return None
        times.append(time.monotonic())
        if fault == "throttling":
            return 503 if times[-1] < times[0] + 3 else None
        if len(times) == 1 and fault == "lost answer":
            bucket.objects[key] = body
        return None if len(times) > 1 else 409 if fault == "conflict" else 500

    bucket.fault = fail
    export("model")
    assert len(times) > 1 and row_in(cluster, job, "model") == 0.5


def test_the_object_of_another_writer_is_not_taken_for_ours(bucket, export):
    def overtake(method, key, body):
        if (method, key) == ("PUT", "model/features.json") and key not in bucket.objects:
            bucket.objects[key] = b"another"
            return 500

    bucket.fault = overtake
    with pytest.raises(downpour.DownpourError, match="already exists"):
        export("model")
    assert bucket.objects["model/features.json"] == b"another"


def test_a_place_has_its_name_and_an_escaped_one_is_found(cluster, job, bucket, export):
    export("~ana/modèle")
    assert "~ana/modèle/features.json" in bucket.objects
    assert row_in(cluster, job, "~ana/modèle") == 0.5
    escaped = {
        key.replace("~ana/modèle", "%7Eana/mod%C3%A8le"): own for key, own in bucket.objects.items()
    }
    bucket.objects = escaped
    assert row_in(cluster, job, "~ana/modèle") == 0.5


def test_data_is_read_through_throttling_and_over_a_slow_link(bucket, monkeypatch):
    monkeypatch.setenv("AWS_TIMEOUT", "2s")
    bucket.objects["log/a.csv"] = b"item\n" + b"7\n" * 100
    end = time.monotonic() + 3
    vars(bucket).update(fault=lambda *_: 429 if time.monotonic() < end else None)
    vars(bucket).update(chunk=10, pause=0.125)
    assert sum(map(len, downpour.Dataset("s3://bucket/log", SCHEMA))) == 100


def test_a_key_that_hides_its_folder_is_named(bucket):
    bucket.objects |= {"log/a.csv": b"item\n7\n", "log//_SUCCESS": b""}
    with pytest.raises(downpour.DataError, match=r"log//.*rename or delete"):
        list(downpour.Dataset("s3://bucket/log", SCHEMA))
