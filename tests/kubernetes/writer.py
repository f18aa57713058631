"""A client that writes new keys through the client Service, and checks that every acknowledged one is kept."""

import socket
import ssl
import threading
import time

from machine import until

WRITE_INTERVAL_S = 0.03


def value(key):
    return key.ljust(1024, ".")


class Connection:
    def __init__(self, host, ca, password):
        plain = socket.create_connection((host, 7001), timeout=10)
        stream = ssl.create_default_context(cafile=ca).wrap_socket(plain, server_hostname=host) if ca else plain
        self.file = stream.makefile("rwb")
        stream.close()
        if password:
            self.call(f"AUTH {password}")

    def call(self, command):
        self.file.write(f"{command}\r\n".encode())
        self.file.flush()
        return self.reply()

    def reply(self):
        line = self.file.readline().decode().strip()
        if not line or line.startswith("-"):
            raise OSError(line or "closed")
        if line.startswith("*"):
            return [self.reply() for _ in range(int(line[1:]))]
        return self.reply() if line.startswith("$") and line != "$-1" else line


class Writer(threading.Thread):
    def __init__(self, host, ca=None, password=None):
        super().__init__(daemon=True)
        self.connect = lambda: Connection(host, ca, password)
        self.keys, self.errors, self.gap, self.stop = [], [], 0, threading.Event()
        self.start()

    def run(self):
        connection, last = None, time.monotonic()
        while not self.stop.wait(WRITE_INTERVAL_S):
            key = f"key{len(self.keys)}"
            try:
                connection = connection or self.connect()
                assert connection.call(f"SET {key} {value(key)}") == "+OK"
                self.keys.append(key)
                self.gap, last = max(self.gap, time.monotonic() - last), time.monotonic()
            except OSError as error:
                connection = None
                self.errors.append(str(error))

    def read(self, keys):
        connection = self.connect()
        batches = (" ".join(keys[at:at + 200]) for at in range(0, len(keys), 200))
        return [found for batch in batches for found in connection.call(f"MGET {batch}")]

    def check(self):
        count = len(self.keys) + 50
        until("more writes", lambda: len(self.keys) >= count)
        keys = self.keys[:count]
        values = until("reads", lambda: self.read(keys))
        lost = [key for key, found in zip(keys, values, strict=True) if found != value(key)]
        assert not lost, f"{len(lost)} of {count} keys are lost: {lost[:10]}"
        errors, gap, self.errors, self.gap = self.errors, self.gap, [], 0
        return f"{count} keys kept, longest write gap {gap:.1f} s, {len(errors)} retries {errors[:1]}"
