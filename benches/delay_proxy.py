"""A TCP proxy on loopback that delays each direction, and can be cut."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from threading import Thread

CHUNK_BYTES = 1 << 16
CHUNKS_IN_FLIGHT_MAX = 1024


class DelayProxy:
    def __init__(self, round_trip_s: float) -> None:
        self.one_way_s = round_trip_s / 2
        self.addresses: list[str] = []
        self.is_cut = False
        """While set, no byte arrives and no connection is reset."""

    async def relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        clock = asyncio.get_running_loop().time
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_IN_FLIGHT_MAX)

        async def receive() -> None:
            with suppress(ConnectionError):
                while chunk := await reader.read(CHUNK_BYTES):
                    await in_flight.put((clock() + self.one_way_s, chunk))
            await in_flight.put((clock() + self.one_way_s, b""))

        receiving = asyncio.create_task(receive())
        with closing(writer), suppress(ConnectionError):
            while True:
                due, chunk = await in_flight.get()
                await asyncio.sleep(due - clock())
                while self.is_cut:
                    await asyncio.sleep(self.one_way_s)
                if not chunk:
                    break
                writer.write(chunk)
                await writer.drain()
        receiving.cancel()

    async def serve(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # A node that is down shows as a closed connection. Before Python 3.12, asyncio logs a cancelled handler.
        with closing(writer), suppress(ConnectionError, asyncio.CancelledError):
            from_node, to_node = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(self.relay(reader, to_node), self.relay(from_node, writer))


@contextmanager
def delayed(ports: Sequence[int], round_trip_s: float) -> Iterator[DelayProxy]:
    proxy = DelayProxy(round_trip_s)
    with asyncio.Runner() as runner:
        servers = [runner.run(asyncio.start_server(partial(proxy.serve, port), "127.0.0.1", 0)) for port in ports]
        proxy.addresses = [f"127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in servers]
        loop = runner.get_loop()
        thread = Thread(target=loop.run_forever)
        thread.start()
        try:
            yield proxy
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            for server in servers:
                server.close()
