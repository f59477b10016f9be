"""The web server of `tapestry dashboard`, which shows a swarm's live view to a browser on this machine.

    /           the page            /view     the view as JSON, once
    /static/..  style and scripts   /events   the view whenever it changes (server-sent events)

The server listens only on loopback, but any web site that the user has open can try to reach it, in two ways:

- With DNS rebinding, the attacker's name resolves to 127.0.0.1. So `Host` must be one of this server's own addresses.
- A page of another site simply sends a request. So `Origin` and `Sec-Fetch-Site` are checked.

There are no cookies, nothing can be written, and the page may load only its own files.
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
_ALLOWED_FETCH_SITES = ("", "same-origin", "none")
"""The allowed values of `Sec-Fetch-Site`: absent (no browser, or an old one), this page, or a typed address."""
MIN_BETWEEN_S = 0.5
"""The shortest time between two views on a stream."""
REFRESH_S = 5.0
"""An unchanged view is sent again after this time, since it says how long ago each peer was last heard."""
MAX_STREAMS = 32
STOP_LIMIT_S = 2
_MAX_QUOTED_CHARACTERS = 80
_CONTENT_TYPES = {
    "page.html": "text/html; charset=utf-8",
    "style.css": "text/css; charset=utf-8",
    "app.js": "text/javascript; charset=utf-8",
    "charts.js": "text/javascript; charset=utf-8",
    "words.js": "text/javascript; charset=utf-8",
}


def hosts_of(port: int) -> frozenset[str]:
    """Return the values of `Host` that mean this server."""
    names = ("127.0.0.1", "localhost", "[::1]")
    hosts = {f"{name}:{port}" for name in names}
    if port == 80:  # browsers leave the standard port out
        hosts.update(names)
    return frozenset(hosts)


def refusal(headers: Mapping[str, str], hosts: frozenset[str]) -> str | None:
    """Return the reason for refusing a request, or None if it may be answered. Header names must be in lower case."""
    host = headers.get("host", "").lower()
    if host not in hosts:
        return f"This dashboard answers as {', '.join(sorted(hosts))} only, and this request is for {_quote(host)}."
    origin = headers.get("origin")
    own_origins = {f"http://{own_host}" for own_host in hosts}
    if origin is not None and origin.lower() not in own_origins:
        return f"This dashboard answers its own page only, and this request comes from {_quote(origin)}."
    site = headers.get("sec-fetch-site", "")
    if site not in _ALLOWED_FETCH_SITES:
        return f"This dashboard answers its own page only, and this request is {_quote(site)}."
    return None


def _quote(text: str) -> str:
    """Shorten untrusted text from a request, and replace control characters and markup in it."""
    characters = (char if char.isprintable() and char not in "<>&" else "?" for char in text[:_MAX_QUOTED_CHARACTERS])
    return repr("".join(characters))


class SameOriginGuard:
    """ASGI middleware that refuses foreign requests before other code sees them, and adds `HEADERS` to all answers."""

    def __init__(self, app: ASGIApp, hosts: frozenset[str]) -> None:
        self._app = app
        self._hosts = hosts

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]}
        reason = refusal(headers, self._hosts)
        handler: ASGIApp = self._app if reason is None else PlainTextResponse(reason + "\n", status_code=403)

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                security_headers = [(name.encode(), value.encode()) for name, value in HEADERS.items()]
                message = {**message, "headers": [*message.get("headers", ()), *security_headers]}
            await send(message)

        await handler(scope, receive, send_with_headers)


def dashboard(scene: Scene, port: int) -> SameOriginGuard:
    """Return the ASGI application that shows `scene` on this loopback port."""
    open_streams = 0

    async def get_file(request: Request) -> Response:
        name = request.path_params.get("name", "page.html")
        if name not in _CONTENT_TYPES:
            return PlainTextResponse("There is no such file.\n", status_code=404)
        data = files("peers.tools.dashboard").joinpath("static", name).read_bytes()
        return Response(data, headers={"Content-Type": _CONTENT_TYPES[name]})

    async def get_view(request: Request) -> Response:
        return Response(msgspec.json.encode(scene.view), media_type="application/json")

    async def get_events(request: Request) -> Response:
        if open_streams >= MAX_STREAMS:
            return PlainTextResponse(f"{MAX_STREAMS} pages are open already.\n", status_code=503)
        return StreamingResponse(stream_views(), media_type="text/event-stream")

    async def stream_views() -> AsyncIterator[bytes]:
        nonlocal open_streams
        open_streams += 1
        try:
            while True:
                # Begin to wait before sending, so that a change in the meantime is not missed.
                changed = scene.changed.wait_within(REFRESH_S)
                yield b"event: view\ndata: " + msgspec.json.encode(scene.view) + b"\n\n"
                await changed
                await asyncio.sleep(MIN_BETWEEN_S)
        finally:
            open_streams -= 1

    routes = [
        Route("/", get_file),
        Route("/static/{name}", get_file),
        Route("/view", get_view),
        Route("/events", get_events),
    ]
    return SameOriginGuard(Starlette(routes=routes), hosts_of(port))


def open_port(port: int) -> socket.socket:
    """Open a listening socket on loopback. Port 0 takes any free one. Raises NetworkError."""
    return listen(LOOPBACK, port, "choose another --port")


async def serve(scene: Scene, listening: socket.socket, watch: Callable[[], Awaitable[None]]) -> None:
    """Serve the dashboard while `watch` updates the scene, until either ends. Raises the errors of `watch`."""
    config = uvicorn.Config(
        dashboard(scene, listening.getsockname()[1]),
        log_level="error",
        access_log=False,
        lifespan="off",
        server_header=False,
        timeout_graceful_shutdown=STOP_LIMIT_S,
    )
    server = uvicorn.Server(config)
    server_task = asyncio.ensure_future(server.serve(sockets=[listening]))
    watch_task = asyncio.ensure_future(watch())
    try:
        await asyncio.wait((server_task, watch_task), return_when=asyncio.FIRST_COMPLETED)
        if watch_task.done():
            watch_task.result()
    finally:
        server.should_exit = True
        watch_task.cancel()
        await asyncio.gather(server_task, watch_task, return_exceptions=True)
