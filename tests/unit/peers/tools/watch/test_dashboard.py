"""Tests the web dashboard of a run: it answers only the local user's own browser tab, and serves and streams the view.

A `Scene` collects observations of a run, and its `View` is what the dashboard shows. The tests call the ASGI
application directly, on the events of a sample run.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest

from peers.tools.dashboard.server import HEADERS, dashboard, hosts_of, open_port, refusal
from peers.tools.watch.source import Scene
from swarm.errors import NetworkError
from swarm.telemetry.seen import Seen
from swarm.telemetry.view import View
from tests.unit.telemetry.sample_run import BEGAN_AT, SAMPLE_ROUNDS, make_run_events

PORT = 8470
OWN_HOST = f"127.0.0.1:{PORT}"


def make_scene(observations: Sequence[Seen]) -> Scene:
    scene = Scene(lambda: BEGAN_AT + 72)
    for observation in observations:
        scene.add(observation)
    return scene


@dataclass
class Response:
    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    body_parts: list[bytes] = field(default_factory=list)

    @property
    def text(self) -> str:
        return b"".join(self.body_parts).decode()


async def request(scene: Scene, path: str, headers: dict[str, str], body_parts: int = 1) -> Response:
    """Make a GET request, and disconnect when the response is complete or has this many parts."""
    response = Response()
    has_enough = asyncio.Event()

    async def receive() -> dict[str, Any]:
        await has_enough.wait()
        return {"type": "http.disconnect"}

    async def send(message: dict[str, Any]) -> None:
        if message["type"] == "http.response.start":
            response.status = message["status"]
            response.headers = {name.decode().lower(): value.decode() for name, value in message["headers"]}
            return
        response.body_parts.append(message.get("body", b""))
        if len(response.body_parts) == body_parts or not message.get("more_body", False):
            has_enough.set()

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
        await dashboard(scene, PORT)(scope, receive, send)  # pyright: ignore[reportArgumentType]
    return response


def get(path: str, headers: dict[str, str]) -> Response:
    """Make one request to a dashboard of the whole sample run."""
    return asyncio.run(request(make_scene(make_run_events()), path, headers))


@pytest.mark.parametrize(
    ("headers", "reason"),
    [
        # A foreign site can point its own name at 127.0.0.1, so the host must be exactly the dashboard's.
        ({"host": "evil.example"}, "evil.example"),
        ({"host": f"evil.example:{PORT}"}, "answers as"),
        ({"host": "127.0.0.1:9"}, "answers as"),
        ({"host": f"127.0.0.1.evil.example:{PORT}"}, "answers as"),
        ({}, "answers as"),
        # With these headers, a browser says that another page has made the request.
        ({"host": OWN_HOST, "origin": "https://evil.example"}, "https://evil.example"),
        ({"host": OWN_HOST, "origin": "null"}, "comes from"),
        ({"host": OWN_HOST, "origin": f"https://{OWN_HOST}"}, "comes from"),
        ({"host": OWN_HOST, "origin": "http://127.0.0.1:9"}, "comes from"),
        ({"host": OWN_HOST, "sec-fetch-site": "cross-site"}, "cross-site"),
        ({"host": OWN_HOST, "sec-fetch-site": "same-site"}, "same-site"),
    ],
)
@pytest.mark.parametrize("path", ["/", "/view", "/events", "/static/app.js", "/nowhere"])
def test_request_from_a_foreign_host_or_origin_is_refused(headers: dict[str, str], reason: str, path: str) -> None:
    response = get(path, headers)

    assert response.status == 403
    assert reason in response.text
    assert response.text.endswith(".\n")
    assert response.text.count("\n") == 1
    assert response.headers["content-security-policy"] == HEADERS["Content-Security-Policy"]
    # The refusal reveals neither the sample run's name nor that of a member.
    assert "three" not in response.text
    assert "ada" not in response.text


@pytest.mark.parametrize("host", [OWN_HOST, f"localhost:{PORT}", f"LOCALHOST:{PORT}", f"[::1]:{PORT}"])
@pytest.mark.parametrize("origin_header", [{}, {"origin": f"http://{OWN_HOST}"}], ids=["no origin", "own origin"])
def test_same_origin_request_is_accepted(host: str, origin_header: dict[str, str]) -> None:
    headers = {"host": host, "sec-fetch-site": "same-origin", **origin_header}

    assert refusal(headers, hosts_of(PORT)) is None


def test_untrusted_header_is_quoted_harmlessly() -> None:
    reason = refusal({"host": "<script>\x1b[2J" + "a" * 500}, hosts_of(PORT))

    assert reason is not None
    assert "<" not in reason
    assert "\x1b" not in reason
    assert len(reason) < 300


@pytest.mark.parametrize("path", ["/", "/static/style.css", "/static/app.js", "/static/charts.js", "/static/words.js"])
def test_the_page_loads_nothing_from_elsewhere(path: str) -> None:
    response = get(path, {"host": OWN_HOST})

    assert response.status == 200
    assert response.text
    text = response.text.replace("http://www.w3.org/2000/svg", "")  # This is a namespace, which is never loaded.
    for forbidden in ("http:", "https:", "//cdn", "@import", "innerHTML", "cookie"):
        assert forbidden not in text
    policy = response.headers["content-security-policy"]
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy
    assert "set-cookie" not in response.headers


@pytest.mark.parametrize("path", ["/static/../guard.py", "/static/page.htm", "/static/__init__.py", "/nowhere"])
def test_there_are_no_other_files(path: str) -> None:
    assert get(path, {"host": OWN_HOST}).status == 404


def test_the_view_is_served_as_json() -> None:
    response = get("/view", {"host": OWN_HOST})

    assert response.status == 200
    view = msgspec.json.decode(response.text, type=View)
    assert view.head == SAMPLE_ROUNDS
    assert len(view.peers) == 3


def test_a_stream_sends_the_view_again_when_something_has_changed() -> None:
    # The sample run's last event is a message that a data policy refused to send.
    *earlier_events, refused_message = make_run_events()
    scene = make_scene(earlier_events)

    async def stream_while_messages_are_refused() -> Response:
        streaming = asyncio.create_task(request(scene, "/events", {"host": OWN_HOST}, body_parts=2))
        async with asyncio.timeout(10):
            while not streaming.done():
                await asyncio.sleep(0.05)
                scene.add(refused_message)
        return streaming.result()

    response = asyncio.run(stream_while_messages_are_refused())

    assert response.headers["content-type"].startswith("text/event-stream")
    data_lines = [line.removeprefix("data: ") for line in response.text.split("\n") if line.startswith("data: ")]
    views = [msgspec.json.decode(line, type=View) for line in data_lines]
    assert len(views) >= 2
    assert views[-1].totals.refused > views[0].totals.refused


def test_port_in_use_gives_a_clear_error() -> None:
    with open_port(0) as listener:
        port = listener.getsockname()[1]

        with pytest.raises(NetworkError, match="choose another --port"):
            open_port(port)
