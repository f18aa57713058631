"""Single requests over HTTP and RESP to a loopback port. A failure raises OSError."""

import json
import socket
from contextlib import closing
from http.client import HTTPConnection, HTTPException

TIMEOUT_S = 3


def http(port, path, method="GET", body=None):
    text = None if body is None else json.dumps(body)
    try:
        with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
            connection.request(method, path, text, {"Content-Type": "application/json"})
            response = connection.getresponse()
            page = response.read().decode()
    except HTTPException as error:
        raise OSError(error) from error
    if response.status >= 300:
        raise OSError(f"{path}: {response.status} {page}")
    return page


def resp(port, command):
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
        connection.sendall(f"{command}\r\n".encode())
        with connection.makefile("rb") as stream:
            return _reply(stream)


def _reply(stream):
    line = stream.readline().decode().rstrip()
    kind, rest = line[:1], line[1:]
    if kind == "*":
        return [_reply(stream) for _ in range(int(rest))]
    if kind == "$":
        return None if rest == "-1" else stream.read(int(rest) + 2)[:-2].decode()
    if kind == ":":
        return int(rest)
    if kind == "+":
        return rest
    raise OSError(rest or "the connection was closed")
