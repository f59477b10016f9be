"""The page's server serves only its own files, and slow or faulty clients do not block it."""

import asyncio
import gzip
import re
from collections.abc import Awaitable, Callable

import pytest

from peers.tools.page import server
from peers.tools.page.server import Server, open_port
from swarm.errors import NetworkError, UsageError

FILES = {"index.html": b"<p>page", "credit.json": b"[1]" * 400_000}


def with_server(test: Callable[[Server, int], Awaitable[None]]) -> None:
    async def main() -> None:
        serving = Server()
        with open_port("0") as listening:
            host, port = listening.getsockname()
            assert host == "127.0.0.1"
            task = asyncio.create_task(serving.serve(listening))
            async with asyncio.timeout(60):
                await test(serving, port)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    asyncio.run(main())


async def rest_of(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
    try:
        return await reader.read()
    except ConnectionResetError:
        return b""
    finally:
        writer.close()


async def ask(port: int, line: str, *headers: str) -> tuple[str, bytes]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write("\r\n".join([line, *headers, "", ""]).encode())
    head, _, body = (await rest_of(reader, writer)).partition(b"\r\n\r\n")
    return head.decode(), body


def test_files_are_served_whole_compressed_and_only_when_changed() -> None:
    async def test(serving: Server, port: int) -> None:
        assert " 503 " in (await ask(port, "GET / HTTP/1.1"))[0]
        serving.show(FILES)
        head, body = await ask(port, "GET /?from=mail HTTP/1.1")
        assert body == FILES["index.html"]
        assert "frame-ancestors 'none'" in head
        assert "nosniff" in head
        assert await ask(port, "HEAD / HTTP/1.1") == (head, b"")
        assert (await ask(port, "GET /credit.json HTTP/1.0"))[1] == FILES["credit.json"]
        _, packed = await ask(port, "GET /credit.json HTTP/1.1", "Accept-Encoding: br, gzip")
        assert gzip.decompress(packed) == FILES["credit.json"]
        known = f"If-None-Match: {re.findall('ETag: (.*)', head)[0].strip()}"
        assert " 304 " in (await ask(port, "GET / HTTP/1.1", known))[0]
        serving.show({"index.html": b"<p>next"})
        assert (await ask(port, "GET / HTTP/1.1", known))[1] == b"<p>next"

    with_server(test)


def test_other_requests_are_refused_without_being_echoed() -> None:
    async def test(serving: Server, port: int) -> None:
        serving.show(FILES)
        wrong = {
            "GET /../identity.key HTTP/1.1": 404,
            "GET /<b> HTTP/1.1": 404,
            "PUT / HTTP/1.1": 405,
            "\x00é <b>": 400,
        }
        for line, status in wrong.items():
            head, body = await ask(port, line)
            assert f" {status} " in head
            assert b"<b>" not in head.encode() + body
        assert await ask(port, "GET / HTTP/1.1", "X: " + "x" * server.MAX_HEAD_BYTES) == ("", b"")

    with_server(test)


def test_silent_clients_are_evicted_and_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "MAX_CONNECTIONS", 3)

    async def test(serving: Server, port: int) -> None:
        serving.show(FILES)
        monkeypatch.setattr(server, "HEAD_LIMIT_S", 600.0)
        oldest, *others = [await asyncio.open_connection("127.0.0.1", port) for _ in range(3)]
        assert (await ask(port, "GET / HTTP/1.1"))[1] == FILES["index.html"]
        assert await rest_of(*oldest) == b""
        monkeypatch.setattr(server, "HEAD_LIMIT_S", 0.01)
        assert await rest_of(*await asyncio.open_connection("127.0.0.1", port)) == b""
        for _, writer in others:
            writer.close()

    with_server(test)


def test_a_wrong_or_taken_port_is_named() -> None:
    for text in ("", "web", "70000", "127.0.0.1:", "9" * 5000):
        with pytest.raises(UsageError, match="--serve"):
            open_port(text)
    with open_port("127.0.0.1:0") as taken, pytest.raises(NetworkError, match="in use"):
        open_port(str(taken.getsockname()[1]))
