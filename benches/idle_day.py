"""Times a restore, a check and the pruning of an idle day of `backup follow`, from a stand-in for S3 with 50 ms a request.

Usage: python3 benches/idle_day.py target/release/raftcache
"""

import json
import re
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock, Thread
from urllib.parse import parse_qs, urlsplit

from local_cluster import output, running, unused_ports

DELAY_S = 0.05
SEGMENTS = 21_600
CUTS_PER_SEGMENT = 4
# As in S3.
KEYS_PER_LISTING = 1_000
LOCATION = "s3://backups/history"
OBJECTS: dict[str, bytes] = {}
# The start of each request.
REQUESTS: list[float] = []
LOCK = Lock()


class Bucket(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def answer(self) -> None:
        REQUESTS.append(time.monotonic())
        time.sleep(DELAY_S)
        url, body = urlsplit(self.path), self.rfile.read(int(self.headers.get("content-length", 0)))
        key, query = url.path.removeprefix("/backups").lstrip("/"), parse_qs(url.query)
        found: bytes | None = b""
        with LOCK:
            if url.query == "delete":
                keys = re.findall("<Key>(.*?)</Key>", body.decode())
                for deleted in keys:
                    OBJECTS.pop(deleted, None)
                found = f"<DeleteResult>{''.join(f'<Deleted><Key>{it}</Key></Deleted>' for it in keys)}</DeleteResult>".encode()
            elif "list-type" in query:
                found = listing(query["prefix"][0], query.get("continuation-token", [""])[0]).encode()
            elif self.command == "PUT":
                OBJECTS[key] = body
            elif self.command == "DELETE":
                OBJECTS.pop(key, None)
            else:
                found = OBJECTS.get(key)
        head = f"HTTP/1.1 {404 if found is None else 200} -\r\netag: 1\r\nlast-modified: Fri, 01 Jan 2027 00:00:00 GMT\r\n"
        head += f"content-length: {len(found or b'')}\r\n\r\n"
        self.wfile.write(head.encode() + (found if found and self.command != "HEAD" else b""))

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = answer


class Server(ThreadingHTTPServer):
    request_queue_size = 1_024


def listing(prefix: str, after: str) -> str:
    rests = (key[len(prefix) :].partition("/") for key in OBJECTS if key.startswith(prefix))
    names = sorted(name for name in {prefix + first + slash for first, slash, _ in rests} if name > after)
    page = names[:KEYS_PER_LISTING]
    text = f"<NextContinuationToken>{page[-1]}</NextContinuationToken>" if page != names else ""
    for name in page:
        if name in OBJECTS:
            text += f"<Contents><Key>{name}</Key><Size>{len(OBJECTS[name])}</Size>"
            text += "<LastModified>2027-01-01T00:00:00Z</LastModified></Contents>"
        else:
            text += f"<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"
    return f"<ListBucketResult>{text}</ListBucketResult>"


def crc_of_byte(crc: int) -> int:
    for _ in range(8):
        crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc


CRC_TABLE = [crc_of_byte(byte) for byte in range(256)]


def with_crc32c(data: bytes) -> bytes:
    crc = 0xFFFFFFFF
    for byte in data:
        crc = crc >> 8 ^ CRC_TABLE[(crc ^ byte) & 255]
    return data + struct.pack("<I", crc ^ 0xFFFFFFFF)


def segments() -> list[str]:
    with LOCK:
        return sorted(key for key in OBJECTS if key.endswith(".changes"))


def add_idle_day() -> str:
    """Continues the last segment with empty ones, which have a cut for each second. Returns the folder of their base."""
    last = segments()[-1]
    base, stored = last.split("/changes/")[0], OBJECTS[last]
    header = json.loads(stored[5 : 5 + struct.unpack_from("<I", stored, 1)[0]])
    for _ in range(SEGMENTS):
        cut = header["cuts"][-1]
        times = [cut["unix_ms"] + 1_000 * (at + 1) for at in range(CUTS_PER_SEGMENT)]
        header |= {"number": header["number"] + 1, "cuts": [cut | {"unix_ms": unix_ms} for unix_ms in times]}
        text = json.dumps(header, separators=(",", ":")).encode()
        name = f"{base}/changes/{header['number']:08}-{times[0]}-{times[-1]}.changes"
        OBJECTS[name] = with_crc32c(struct.pack("<BI", 1, len(text)) + text) + with_crc32c(b"")
    return base


@contextmanager
def timed(what: str) -> Iterator[None]:
    REQUESTS.clear()
    began = time.monotonic()
    yield
    print(f"{what}: {time.monotonic() - began:.1f} s, {len(REQUESTS)} requests", flush=True)


def main(binary: str) -> None:
    with Server(("127.0.0.1", next(unused_ports())), Bucket) as server, running(binary) as cluster:
        Thread(target=server.serve_forever, daemon=True).start()
        variables = [f"AWS_ENDPOINT_URL=http://127.0.0.1:{server.server_port}", "AWS_ACCESS_KEY_ID=id", "AWS_SECRET_ACCESS_KEY=secret"]
        backup, address = ["env", "-i", *variables, binary, "backup"], f"--addr={cluster.addresses('grpc')}"

        @contextmanager
        def following(retain: str) -> Iterator[None]:
            with subprocess.Popen([*backup, "follow", LOCATION, f"--retain={retain}", address], stdout=subprocess.DEVNULL) as run:
                try:
                    yield
                finally:
                    run.terminate()

        output(binary, "call", address, "SET", "key", "value")
        with following("1d"):
            cluster.wait("three segments", lambda: len(segments()) >= 3)
        base = add_idle_day()
        with timed("restore --until latest"):
            output(*backup, "restore", LOCATION, "--until=latest", address)
        with timed("verify --until latest"):
            output(*backup, "verify", LOCATION, "--until=latest")
        with timed("verify of the base"):
            output(*backup, "verify", f"s3://backups/{base}")
        # A damaged base is not continued. So the command takes a new one, and then prunes.
        del OBJECTS[f"{base}/base.json"]
        with following("2s"), timed("a new base, and pruning"):
            cluster.wait("pruning", lambda: f"{base}/backup.json" not in OBJECTS and not segments()[0].startswith(base), 600)


if __name__ == "__main__":
    main(sys.argv[1])
