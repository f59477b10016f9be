"""A minimal HTTP server for the files of a run's public page, which is meant to face the internet.

A connection gets one answer to one GET or HEAD. The files are kept in memory and compressed beforehand, so a request
reaches no disk and causes hardly any work. Bytes, seconds and connections are all limited. uvicorn, which the dashboard
uses, has no time limit for a request's head, so silent clients could hold all of its connections.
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
"""A further connection closes the oldest one, so that slow clients cannot lock others out."""
_PIECE_BYTES = 64 * 1024
_CONTENT_TYPES = {"html": "text/html; charset=utf-8", "json": "application/json"}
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
    gzipped: bytes
    etag: str


def open_port(text: str) -> socket.socket:
    """Open a listening socket for `[HOST:]PORT`. Port 0 takes any free one. Raises UsageError or NetworkError."""
    address = host_and_port(text)
    if address is None:
        raise UsageError(f"--serve: {text!r} is neither a port such as 8471, nor of the form 0.0.0.0:8471")
    return listen(*address, "give --serve another address or port")


class Server:
    """Serves the files that it was given last."""

    def __init__(self) -> None:
        self._files: dict[str, _File] = {}
        self._connections: dict[asyncio.StreamWriter, None] = {}
        """The open connections as an ordered set, with the oldest first."""

    def show(self, files: Mapping[str, bytes]) -> None:
        """Replace all files at once. This may be called from another thread."""
        prepared: dict[str, _File] = {}
        for name, data in files.items():
            digest = hashlib.sha256(data).hexdigest()[:32]
            prepared[name] = _File(data, gzip.compress(data, compresslevel=6), etag=f'W/"{digest}"')
        self._files = prepared

    async def serve(self, listening: socket.socket) -> NoReturn:
        """Serve until the task is cancelled."""
        server = await asyncio.start_server(self._handle_connection, sock=listening, limit=MAX_HEAD_BYTES)
        try:
            while True:
                await asyncio.Event().wait()
        finally:
            server.close()
            for writer in self._connections:
                writer.transport.abort()

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= MAX_CONNECTIONS:
            oldest = next(iter(self._connections))
            del self._connections[oldest]
            oldest.transport.abort()
        self._connections[writer] = None
        try:
            # uvloop raises RuntimeError for a closed socket. A cancelled handler makes asyncio log an error.
            with suppress(OSError, RuntimeError, EOFError, asyncio.LimitOverrunError, asyncio.CancelledError):
                async with asyncio.timeout(HEAD_LIMIT_S):
                    request = await reader.readuntil(b"\r\n\r\n")
                head, body = self._respond(request.decode("latin-1"))
                if request.startswith(b"HEAD "):
                    body = b""
                async with asyncio.timeout(ANSWER_LIMIT_S):
                    writer.write(head)
                    for start in range(0, len(body), _PIECE_BYTES):
                        writer.write(body[start : start + _PIECE_BYTES])
                        await writer.drain()
                    writer.close()
                    await writer.wait_closed()
        finally:
            self._connections.pop(writer, None)
            writer.transport.abort()

    def _respond(self, request: str) -> tuple[bytes, bytes]:
        """Return the head and the body of the response to a request's head."""
        request_line, *header_lines = request.split("\r\n")
        parts = request_line.split(" ")
        if len(parts) != 3 or not parts[2].startswith("HTTP/1."):
            return _error_response("400 Bad Request", "This is no HTTP request.")
        method, target, _ = parts
        if method not in ("GET", "HEAD"):
            return _error_response("405 Method Not Allowed", "This page is read-only.", {"Allow": "GET, HEAD"})
        if not self._files:
            retry = {"Retry-After": "10"}
            return _error_response("503 Service Unavailable", "The run's records are being read.", retry)
        name = target.partition("?")[0].removeprefix("/") or INDEX
        file = self._files.get(name)
        if file is None:
            return _error_response("404 Not Found", "There is no such file.")

        request_headers = _parse_headers(header_lines)
        headers = {"ETag": file.etag, "Vary": "Accept-Encoding"}
        if request_headers.get("if-none-match") == file.etag:
            return _format_head("304 Not Modified", headers), b""

        body = file.plain
        encodings = [encoding.strip() for encoding in request_headers.get("accept-encoding", "").split(",")]
        if "gzip" in encodings:
            body = file.gzipped
            headers["Content-Encoding"] = "gzip"
        headers["Content-Type"] = _CONTENT_TYPES[name.rpartition(".")[2]]
        headers["Content-Length"] = str(len(body))
        return _format_head("200 OK", headers), body


def _parse_headers(lines: list[str]) -> dict[str, str]:
    headers: dict[str, str] = {}
    for line in lines:
        name, _, value = line.partition(":")
        headers[name.lower()] = value.strip()
    return headers


def _error_response(status: str, text: str, extra_headers: Mapping[str, str] | None = None) -> tuple[bytes, bytes]:
    body = f"{text}\n".encode()
    headers = {"Content-Type": "text/plain", "Content-Length": str(len(body)), **(extra_headers or {})}
    return _format_head(status, headers), body


def _format_head(status: str, headers: Mapping[str, str]) -> bytes:
    lines = (f"{name}: {value}\r\n" for name, value in {**_HEADERS, **headers}.items())
    return f"HTTP/1.1 {status}\r\n{''.join(lines)}\r\n".encode()
