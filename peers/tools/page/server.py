"""Serves the page's files from memory, to anybody.

A connection gets one answer to one GET or HEAD. No request reaches the disk, and none makes work: the files are
compressed beforehand. Bytes, seconds and connections are limited. The dashboard's uvicorn has no time limit for a
request's head, so silent clients could hold all its connections.
"""

import asyncio
import gzip
import hashlib
import socket
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import NoReturn

from peers.machine.listening import host_and_port, listen
from peers.tools.page.markup import INDEX, POLICY
from swarm.errors import UsageError

MAX_HEAD_BYTES = 16 * 1024
HEAD_LIMIT_S = 10.0
ANSWER_LIMIT_S = 120.0
MAX_CONNECTIONS = 256
"""One more closes the oldest, so that slow clients cannot lock others out."""
_PIECE_BYTES = 64 * 1024
_TYPES = {"html": "text/html; charset=utf-8", "json": "application/json"}
_HEADERS = {
    "Content-Security-Policy": f"{POLICY}; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
    "Connection": "close",
}


@dataclass(frozen=True)
class _File:
    plain: bytes
    packed: bytes
    tag: str


def open_port(text: str) -> socket.socket:
    """A listening socket for `[HOST:]PORT`; port 0 is any free one. Raises UsageError or NetworkError."""
    if (address := host_and_port(text)) is None:
        raise UsageError(f"--serve: {text!r} is neither a port such as 8471, nor of the form 0.0.0.0:8471")
    return listen(*address, "give --serve another address or port")


class Server:
    """Answers with the files that it was given last."""

    def __init__(self) -> None:
        self._files: dict[str, _File] = {}
        self._open: dict[asyncio.StreamWriter, None] = {}
        """The oldest first."""

    def show(self, files: Mapping[str, bytes]) -> None:
        """Replaces all files at once. May be called from another thread."""
        self._files = {
            name: _File(data, gzip.compress(data, 6), f'W/"{hashlib.sha256(data).hexdigest()[:32]}"')
            for name, data in files.items()
        }

    async def serve(self, listening: socket.socket) -> NoReturn:
        """Serves until it is cancelled."""
        server = await asyncio.start_server(self._attend, sock=listening, limit=MAX_HEAD_BYTES)
        try:
            while True:
                await asyncio.Event().wait()
        finally:
            server.close()
            for writer in self._open:
                writer.transport.abort()

    async def _attend(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._open) >= MAX_CONNECTIONS:
            oldest = next(iter(self._open))
            del self._open[oldest]
            oldest.transport.abort()
        self._open[writer] = None
        try:
            # uvloop raises RuntimeError for a closed socket. A cancelled handler makes asyncio log an error.
            with suppress(OSError, RuntimeError, EOFError, asyncio.LimitOverrunError, asyncio.CancelledError):
                async with asyncio.timeout(HEAD_LIMIT_S):
                    request = await reader.readuntil(b"\r\n\r\n")
                head, body = self._answer(request.decode("latin-1"))
                async with asyncio.timeout(ANSWER_LIMIT_S):
                    writer.write(head)
                    for first in range(0, 0 if request.startswith(b"HEAD ") else len(body), _PIECE_BYTES):
                        writer.write(body[first : first + _PIECE_BYTES])
                        await writer.drain()
                    writer.close()
                    await writer.wait_closed()
        finally:
            self._open.pop(writer, None)
            writer.transport.abort()

    def _answer(self, request: str) -> tuple[bytes, bytes]:
        line, *lines = request.split("\r\n")
        words = line.split(" ")
        if len(words) != 3 or not words[2].startswith("HTTP/1."):
            return _refusal("400 Bad Request", "This is no HTTP request.")
        if words[0] not in ("GET", "HEAD"):
            return _refusal("405 Method Not Allowed", "This page is read-only.", {"Allow": "GET, HEAD"})
        if not self._files:
            return _refusal("503 Service Unavailable", "The run's records are being read.", {"Retry-After": "10"})
        name = words[1].partition("?")[0].removeprefix("/") or INDEX
        if (file := self._files.get(name)) is None:
            return _refusal("404 Not Found", "There is no such file.")
        asked = {key.lower(): value.strip() for key, _, value in (each.partition(":") for each in lines)}
        headers = {"ETag": file.tag, "Vary": "Accept-Encoding"}
        if asked.get("if-none-match") == file.tag:
            return _head("304 Not Modified", headers), b""
        body = file.plain
        if "gzip" in (each.strip() for each in asked.get("accept-encoding", "").split(",")):
            body, headers["Content-Encoding"] = file.packed, "gzip"
        headers |= {"Content-Type": _TYPES[name.rpartition(".")[2]], "Content-Length": str(len(body))}
        return _head("200 OK", headers), body


def _refusal(status: str, text: str, more: Mapping[str, str] | None = None) -> tuple[bytes, bytes]:
    body = f"{text}\n".encode()
    return _head(status, {"Content-Type": "text/plain", "Content-Length": str(len(body)), **(more or {})}), body


def _head(status: str, headers: Mapping[str, str]) -> bytes:
    lines = (f"{name}: {value}\r\n" for name, value in {**_HEADERS, **headers}.items())
    return f"HTTP/1.1 {status}\r\n{''.join(lines)}\r\n".encode()
