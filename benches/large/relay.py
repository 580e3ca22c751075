"""Forwards TCP connections on loopback, with a delay each way: python3 relay.py PORT TARGET_PORT SECONDS"""

import asyncio
import contextlib
import sys


async def forward(source: asyncio.StreamReader, target: asyncio.StreamWriter, delay_s: float) -> None:
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError):
        while data := await source.read(1 << 20):
            loop.call_later(delay_s, target.write, data)
    loop.call_later(delay_s, target.close)


async def relay(port: int, target_port: int, delay_s: float) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            replies, requests = await asyncio.open_connection("127.0.0.1", target_port, limit=1 << 20)
            await asyncio.gather(forward(reader, requests, delay_s), forward(replies, writer, delay_s))

    server = await asyncio.start_server(serve, "127.0.0.1", port, limit=1 << 20)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(relay(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])))
