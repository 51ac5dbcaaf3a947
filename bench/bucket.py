"""A read-only S3 bucket on loopback that counts its bytes, and can delay every request."""

import contextlib
import http.server
import os
import threading
import time
from urllib.parse import parse_qs, unquote, urlsplit


class Bucket(http.server.ThreadingHTTPServer):
    """Serves the files of `root` under any bucket name, to this process and its children."""

    request_queue_size = 256

    def __init__(self, root, latency=0.0):
        super().__init__(("127.0.0.1", 0), Handler)
        self.root = root
        self.latency = latency
        self.sent = []
        threading.Thread(target=self.serve_forever, daemon=True).start()
        os.environ["AWS_ENDPOINT"] = f"http://127.0.0.1:{self.server_port}"
        os.environ.update(AWS_ALLOW_HTTP="true", AWS_SKIP_SIGNATURE="true", AWS_REGION="none")


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        time.sleep(self.server.latency)
        url = urlsplit(self.path)
        query = parse_qs(url.query)
        try:
            if "list-type" in query:
                self.list(query.get("prefix", [""])[0], "delimiter" in query)
            else:
                self.read(self.server.root / unquote(url.path).split("/", 2)[2])
        except OSError:
            self.answer(404, 0)

    do_HEAD = do_GET

    def list(self, prefix, is_shallow):
        entries = []
        for path in sorted((self.server.root / prefix).glob("*" if is_shallow else "**/*")):
            key = path.relative_to(self.server.root)
            with contextlib.suppress(FileNotFoundError):
                if not path.is_dir():
                    entries.append(
                        f"<Contents><Key>{key}</Key><Size>{path.stat().st_size}</Size>"
                        "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
                    )
                elif is_shallow:
                    entries.append(f"<CommonPrefixes><Prefix>{key}/</Prefix></CommonPrefixes>")
        body = f"<ListBucketResult>{''.join(sorted(entries))}</ListBucketResult>".encode()
        self.answer(200, len(body), body)

    def read(self, path):
        with path.open("rb") as file:
            size = path.stat().st_size
            if "Range" not in self.headers:
                return self.answer(200, size, file.read() if self.command == "GET" else b"")
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            body = os.pread(file.fileno(), last + 1 - first, first)
        return self.answer(206, len(body), body, f"Content-Range: bytes {first}-{last}/{size}\r\n")

    def answer(self, status, length, body=b"", headers=""):
        self.server.sent.append(len(body))
        headers += 'ETag: "1"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n'
        head = f"HTTP/1.0 {status} -\r\nContent-Length: {length}\r\n{headers}\r\n"
        with contextlib.suppress(OSError):
            self.wfile.write(head.encode() + body)
