"""The dashboard's server: it refuses foreign hosts and origins, sets safe headers, and serves and streams the view."""

import asyncio
from typing import Any

import msgspec
import pytest

from peers.tools.dashboard.server import HEADERS, dashboard, hosts_of, open_port, refusal
from peers.tools.watch.source import Scene
from swarm.errors import NetworkError
from swarm.telemetry.view import View
from tests.unit.telemetry.sample_run import BEGAN_AT, SAMPLE_ROUNDS, make_run_events

PORT = 8470
HERE = f"127.0.0.1:{PORT}"


def scene() -> Scene:
    made = Scene(lambda: BEGAN_AT + 72)
    for seen in make_run_events():
        made.add(seen)
    return made


async def ask(path: str, headers: dict[str, str], made: Scene | None = None, parts: int = 1) -> tuple[int, dict, bytes]:
    """Status, headers and the first parts of the body."""
    status = 0
    got = {}
    body = b""
    left = parts
    enough = asyncio.Event()

    async def receive() -> dict[str, Any]:
        await enough.wait()
        return {"type": "http.disconnect"}

    async def send(message: dict[str, Any]) -> None:
        nonlocal status, got, body, left
        if message["type"] == "http.response.start":
            status = message["status"]
            got = {name.decode().lower(): value.decode() for name, value in message["headers"]}
        else:
            body += message.get("body", b"")
            left -= 1
            if left == 0 or not message.get("more_body", False):
                enough.set()

    scope = {
        "type": "http",
        "http_version": "1.1",
        "asgi": {"version": "3.0"},
        "method": "GET",
        "path": path,
        "raw_path": path.encode(),
        "query_string": b"",
        "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
    }
    async with asyncio.timeout(20):
        await dashboard(made or scene(), PORT)(scope, receive, send)  # pyright: ignore[reportArgumentType]
    return status, got, body


@pytest.mark.parametrize(
    ("headers", "words"),
    [
        ({"host": "evil.example"}, "evil.example"),
        ({"host": f"evil.example:{PORT}"}, "answers as"),
        ({"host": "127.0.0.1:9"}, "answers as"),
        ({"host": f"127.0.0.1.evil.example:{PORT}"}, "answers as"),
        ({}, "answers as"),
        ({"host": HERE, "origin": "https://evil.example"}, "https://evil.example"),
        ({"host": HERE, "origin": "null"}, "comes from"),
        ({"host": HERE, "origin": f"https://{HERE}"}, "comes from"),
        ({"host": HERE, "origin": "http://127.0.0.1:9"}, "comes from"),
        ({"host": HERE, "sec-fetch-site": "cross-site"}, "cross-site"),
        ({"host": HERE, "sec-fetch-site": "same-site"}, "same-site"),
    ],
)
@pytest.mark.parametrize("path", ["/", "/view", "/events", "/static/app.js", "/nowhere"])
def test_request_from_a_foreign_host_or_origin_is_refused(headers: dict[str, str], words: str, path: str) -> None:
    status, got, body = asyncio.run(ask(path, headers))
    text = body.decode()
    assert status == 403
    assert words in text
    assert text.endswith(".\n")
    assert text.count("\n") == 1
    assert "three" not in text
    assert "ada" not in text
    assert got["content-security-policy"] == HEADERS["Content-Security-Policy"]


@pytest.mark.parametrize("host", [HERE, f"localhost:{PORT}", f"LOCALHOST:{PORT}", f"[::1]:{PORT}"])
@pytest.mark.parametrize("origin", [None, f"http://{HERE}"])
def test_same_origin_request_is_accepted(host: str, origin: str | None) -> None:
    headers = {"host": host, "sec-fetch-site": "same-origin"} | ({} if origin is None else {"origin": origin})
    assert refusal(headers, hosts_of(PORT)) is None


def test_untrusted_header_is_quoted_harmlessly() -> None:
    cause = refusal({"host": "<script>\x1b[2J" + "a" * 500}, hosts_of(PORT))
    assert cause is not None
    assert "<" not in cause
    assert "\x1b" not in cause
    assert len(cause) < 300


@pytest.mark.parametrize("path", ["/", "/static/style.css", "/static/app.js", "/static/charts.js", "/static/words.js"])
def test_the_page_loads_nothing_from_elsewhere(path: str) -> None:
    status, got, body = asyncio.run(ask(path, {"host": HERE}))
    text = body.decode().replace("http://www.w3.org/2000/svg", "")
    assert status == 200
    assert body
    assert not [word for word in ("http:", "https:", "//cdn", "@import", "innerHTML", "cookie") if word in text]
    policy = got["content-security-policy"]
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy
    assert "set-cookie" not in got


@pytest.mark.parametrize("path", ["/static/../guard.py", "/static/page.htm", "/static/__init__.py", "/nowhere"])
def test_there_are_no_other_files(path: str) -> None:
    assert asyncio.run(ask(path, {"host": HERE}))[0] == 404


def test_the_view_is_served_as_json() -> None:
    status, _, body = asyncio.run(ask("/view", {"host": HERE}))
    seen = msgspec.json.decode(body, type=View)
    assert (status, seen.head, len(seen.peers)) == (200, SAMPLE_ROUNDS, 3)


def test_a_stream_sends_the_view_again_when_something_has_changed() -> None:
    async def main() -> bytes:
        told = make_run_events()
        made = Scene(lambda: BEGAN_AT + 72)
        for seen in told[:-1]:
            made.add(seen)

        async def later() -> None:
            async with asyncio.timeout(10):
                while not asked.done():
                    made.add(told[-1])
                    await asyncio.sleep(0.05)

        asked = asyncio.ensure_future(ask("/events", {"host": HERE}, made, parts=2))
        changing = asyncio.ensure_future(later())
        _, got, body = await asked
        changing.cancel()
        assert got["content-type"].startswith("text/event-stream")
        return body

    views = [
        msgspec.json.decode(line.removeprefix(b"data: "), type=View)
        for line in asyncio.run(main()).splitlines()
        if line.startswith(b"data: ")
    ]
    assert len(views) >= 2
    assert views[-1].totals.refused > views[0].totals.refused


def test_port_in_use_gives_a_clear_error() -> None:
    with open_port(0) as taken, pytest.raises(NetworkError, match="choose another --port"):
        open_port(taken.getsockname()[1])
