"""Tests the web server of a run's public page: it serves only its own files, and silent clients do not block it."""

import asyncio
import gzip
import re
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import pytest

from peers.tools.page import server as server_module
from peers.tools.page.server import Server, open_port
from swarm.errors import NetworkError, UsageError

FILES = {"index.html": b"<p>page", "credit.json": b"[1]" * 400_000}


class Connection(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


class Response(NamedTuple):
    head: str
    body: bytes


def run_with_server(scenario: Callable[[Server, int], Awaitable[None]]) -> None:
    """Start a server without any files on a free local port, and call `scenario` with the server and that port."""

    async def serve_during_scenario() -> None:
        server = Server()
        with open_port("0") as listener:
            host, port = listener.getsockname()
            assert host == "127.0.0.1", "a port alone is not opened to the network"
            serving = asyncio.create_task(server.serve(listener))
            async with asyncio.timeout(60):
                await scenario(server, port)
            serving.cancel()
            await asyncio.gather(serving, return_exceptions=True)

    asyncio.run(serve_during_scenario())


async def connect(port: int) -> Connection:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    return Connection(reader, writer)


async def read_until_closed(connection: Connection) -> bytes:
    try:
        return await connection.reader.read()
    except ConnectionResetError:
        return b""
    finally:
        connection.writer.close()


async def request(port: int, request_line: str, *headers: str) -> Response:
    connection = await connect(port)
    connection.writer.write(("\r\n".join([request_line, *headers]) + "\r\n\r\n").encode())
    response = await read_until_closed(connection)
    head, _, body = response.partition(b"\r\n\r\n")
    return Response(head.decode(), body)


def test_the_page_is_unavailable_until_it_is_made_and_then_served_with_safe_headers() -> None:
    async def scenario(server: Server, port: int) -> None:
        too_early = await request(port, "GET / HTTP/1.1")
        server.show(FILES)
        page = await request(port, "GET /?from=mail HTTP/1.1")

        assert " 503 " in too_early.head
        assert page.body == FILES["index.html"]
        assert "frame-ancestors 'none'" in page.head
        assert "nosniff" in page.head
        assert await request(port, "HEAD / HTTP/1.1") == Response(page.head, body=b"")

    run_with_server(scenario)


def test_a_large_file_is_served_whole_and_compressed_on_request() -> None:
    async def scenario(server: Server, port: int) -> None:
        server.show(FILES)

        plain = await request(port, "GET /credit.json HTTP/1.0")
        compressed = await request(port, "GET /credit.json HTTP/1.1", "Accept-Encoding: br, gzip")

        assert plain.body == FILES["credit.json"]
        assert gzip.decompress(compressed.body) == FILES["credit.json"]

    run_with_server(scenario)


def test_a_cached_file_is_sent_again_only_when_it_has_changed() -> None:
    async def scenario(server: Server, port: int) -> None:
        server.show(FILES)
        first = await request(port, "GET / HTTP/1.1")
        (etag,) = re.findall(r"ETag: (\S+)", first.head)

        unchanged = await request(port, "GET / HTTP/1.1", f"If-None-Match: {etag}")
        server.show({"index.html": b"<p>next"})
        changed = await request(port, "GET / HTTP/1.1", f"If-None-Match: {etag}")

        assert " 304 " in unchanged.head
        assert changed.body == b"<p>next"

    run_with_server(scenario)


@pytest.mark.parametrize(
    ("request_line", "status"),
    [("GET /../identity.key HTTP/1.1", 404), ("GET /<b> HTTP/1.1", 404), ("PUT / HTTP/1.1", 405), ("\x00é <b>", 400)],
)
def test_other_requests_are_refused_without_being_echoed(request_line: str, status: int) -> None:
    async def scenario(server: Server, port: int) -> None:
        server.show(FILES)

        response = await request(port, request_line)

        assert f" {status} " in response.head
        assert "<b>" not in response.head
        assert b"<b>" not in response.body

    run_with_server(scenario)


def test_a_request_with_too_long_a_header_gets_no_answer() -> None:
    async def scenario(server: Server, port: int) -> None:
        server.show(FILES)

        response = await request(port, "GET / HTTP/1.1", "X: " + "x" * server_module.MAX_HEAD_BYTES)

        assert response == Response(head="", body=b"")

    run_with_server(scenario)


def test_silent_clients_are_evicted_and_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "MAX_CONNECTIONS", 3)
    monkeypatch.setattr(server_module, "HEAD_LIMIT_S", 600.0)

    async def scenario(server: Server, port: int) -> None:
        server.show(FILES)

        # Three silent clients take all connections. A fourth client is served in place of the oldest.
        oldest, second, third = [await connect(port) for _ in range(3)]
        response = await request(port, "GET / HTTP/1.1")
        assert response.body == FILES["index.html"]
        assert await read_until_closed(oldest) == b""

        # A client that sends no request in time is disconnected.
        monkeypatch.setattr(server_module, "HEAD_LIMIT_S", 0.01)
        assert await read_until_closed(await connect(port)) == b""

        second.writer.close()
        third.writer.close()

    run_with_server(scenario)


@pytest.mark.parametrize("text", ["", "web", "70000", "127.0.0.1:", pytest.param("9" * 5000, id="5000 digits")])
def test_a_malformed_port_is_wrong_usage(text: str) -> None:
    with pytest.raises(UsageError, match="--serve"):
        open_port(text)


def test_a_port_in_use_is_named() -> None:
    with open_port("127.0.0.1:0") as listener:
        _, port = listener.getsockname()

        with pytest.raises(NetworkError, match="in use"):
            open_port(str(port))
