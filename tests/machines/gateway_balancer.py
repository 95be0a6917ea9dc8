"""A TCP load balancer that can add delay and limit bandwidth. It prefers the first backend that accepts."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import time

CHUNK_BYTES = 16 << 10
CONNECT_SECONDS = 1.0


class Direction:
    """One direction of the network. All connections share its bandwidth."""

    def __init__(self, delay_s: float, bytes_per_second: float) -> None:
        self._delay_s, self._bytes_per_second = delay_s, bytes_per_second
        self._busy_until = 0.0

    async def relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
        delivery = asyncio.create_task(_deliver(in_flight, writer))
        with contextlib.suppress(OSError):
            while data := await reader.read(CHUNK_BYTES):
                self._busy_until = max(self._busy_until, time.monotonic()) + len(data) / self._bytes_per_second
                in_flight.put_nowait((self._busy_until + self._delay_s, data))
                # Reading ahead by the delay keeps the network busy when this process is woken late.
                await asyncio.sleep(self._busy_until - self._delay_s - time.monotonic())
        in_flight.put_nowait((0.0, b""))
        await delivery


async def _deliver(in_flight: asyncio.Queue[tuple[float, bytes]], writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while (chunk := await in_flight.get())[1]:
            await asyncio.sleep(chunk[0] - time.monotonic())
            writer.write(chunk[1])
            await writer.drain()


async def serve(options: argparse.Namespace) -> None:
    up, down = (Direction(options.round_trip / 2, options.bandwidth) for _ in range(2))

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for port in options.backend_ports:
            with contextlib.suppress(OSError, asyncio.TimeoutError):
                backend = await asyncio.wait_for(asyncio.open_connection(options.backend_host, port), CONNECT_SECONDS)
                await asyncio.gather(up.relay(reader, backend[1]), down.relay(backend[0], writer))
                break
        writer.close()

    server = await asyncio.start_server(forward, options.host, options.port)
    print("listening", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("host")
    parser.add_argument("port", type=int)
    parser.add_argument("backend_host")
    parser.add_argument("backend_ports", type=int, nargs="+")
    parser.add_argument("--round-trip", type=float, default=0.0, help="in seconds")
    parser.add_argument("--bandwidth", type=float, default=float("inf"), help="in bytes per second, each way")
    asyncio.run(serve(parser.parse_args()))
