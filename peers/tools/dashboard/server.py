"""The dashboard's web server: one page, its style and script, the view as JSON, and a stream of views. Loopback only.

/           the page            /view     the view, once
/static/..  style and script    /events   the view whenever it has changed (server-sent events)

Any web site that the user has open can try to reach a page on loopback, in two ways. With DNS rebinding, a name of the
attacker resolves to 127.0.0.1: so `Host` must be an address served here. A plain request comes from another site: so
`Origin` and `Sec-Fetch-Site` are checked. There are no cookies, nothing can be written, and the page may load only its
own files.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from importlib.resources import files

import msgspec
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from peers.machine.listening import LOOPBACK, listen
from peers.tools.watch.source import Scene

HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
_OWN_SITES = ("", "same-origin", "none")
"""Allowed values of `Sec-Fetch-Site`: none (no browser, or an old one), this page, or an address the user typed."""
MIN_BETWEEN_S = 0.5
"""Seconds between two views on a stream."""
REFRESH_S = 5.0
"""An unchanged view is sent again after so long, since it says when each peer was last heard."""
MAX_STREAMS = 32
STOP_LIMIT_S = 2
_TYPES = {
    "page.html": "text/html; charset=utf-8",
    "style.css": "text/css; charset=utf-8",
    "app.js": "text/javascript; charset=utf-8",
    "charts.js": "text/javascript; charset=utf-8",
    "words.js": "text/javascript; charset=utf-8",
}


def hosts_of(port: int) -> frozenset[str]:
    """The values of `Host` that mean this server."""
    names = ("127.0.0.1", "localhost", "[::1]")
    plain = names if port == 80 else ()  # browsers leave the standard port out
    return frozenset((*(f"{name}:{port}" for name in names), *plain))


def refusal(headers: Mapping[str, str], hosts: frozenset[str]) -> str | None:
    """The reason for refusing a request, in a sentence; None if it may be answered. Header names are in lower case."""
    host = headers.get("host", "").lower()
    if host not in hosts:
        return f"This dashboard answers as {', '.join(sorted(hosts))} only, and this request is for {_quoted(host)}."
    origin = headers.get("origin")
    if origin is not None and origin.lower() not in {f"http://{each}" for each in hosts}:
        return f"This dashboard answers its own page only, and this request comes from {_quoted(origin)}."
    site = headers.get("sec-fetch-site", "")
    if site not in _OWN_SITES:
        return f"This dashboard answers its own page only, and this request is {_quoted(site)}."
    return None


def _quoted(text: str) -> str:
    """Text from a request, short and printable."""
    return repr("".join(char if char.isprintable() and char not in "<>&" else "?" for char in text[:80]))


class Guarded:
    """Refuses foreign requests before any other code sees them, and adds the headers to every answer."""

    def __init__(self, app: ASGIApp, hosts: frozenset[str]) -> None:
        self._app = app
        self._hosts = hosts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]}
        cause = refusal(headers, self._hosts)
        answer: ASGIApp = self._app if cause is None else PlainTextResponse(cause + "\n", status_code=403)

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                own = [(name.encode(), value.encode()) for name, value in HEADERS.items()]
                message = {**message, "headers": [*message.get("headers", ()), *own]}
            await send(message)

        await answer(scope, receive, send_with_headers)


def dashboard(scene: Scene, port: int) -> Guarded:
    """The application that shows `scene` at this port of the loopback addresses."""
    streams = 0

    async def asset(request: Request) -> Response:
        name = request.path_params.get("name", "page.html")
        if name not in _TYPES:
            return PlainTextResponse("There is no such file.\n", status_code=404)
        data = files("peers.tools.dashboard").joinpath("static", name).read_bytes()
        return Response(data, headers={"Content-Type": _TYPES[name]})

    async def once(request: Request) -> Response:
        return Response(msgspec.json.encode(scene.view), media_type="application/json")

    async def stream(request: Request) -> Response:
        if streams >= MAX_STREAMS:
            return PlainTextResponse(f"{MAX_STREAMS} pages are open already.\n", status_code=503)
        return StreamingResponse(views(), media_type="text/event-stream")

    async def views() -> AsyncIterator[bytes]:
        nonlocal streams
        streams += 1
        try:
            while True:
                changed = scene.changed.wait_within(REFRESH_S)
                yield b"event: view\ndata: " + msgspec.json.encode(scene.view) + b"\n\n"
                await changed
                await asyncio.sleep(MIN_BETWEEN_S)
        finally:
            streams -= 1

    routes = [Route("/", asset), Route("/static/{name}", asset), Route("/view", once), Route("/events", stream)]
    return Guarded(Starlette(routes=routes), hosts_of(port))


def open_port(port: int) -> socket.socket:
    """A listening socket on loopback; 0 is any free port. Raises NetworkError."""
    return listen(LOOPBACK, port, "choose another --port")


async def serve(scene: Scene, listening: socket.socket, watching: Callable[[], Awaitable[None]]) -> None:
    """Serves while `watching` updates the scene, until either ends. Raises the errors of `watching`."""
    config = uvicorn.Config(
        dashboard(scene, listening.getsockname()[1]),
        log_level="error",
        access_log=False,
        lifespan="off",
        server_header=False,
        timeout_graceful_shutdown=STOP_LIMIT_S,
    )
    server = uvicorn.Server(config)
    serving = asyncio.ensure_future(server.serve(sockets=[listening]))
    source = asyncio.ensure_future(watching())
    try:
        await asyncio.wait((serving, source), return_when=asyncio.FIRST_COMPLETED)
        if source.done():
            source.result()
    finally:
        server.should_exit = True
        source.cancel()
        await asyncio.gather(serving, source, return_exceptions=True)
