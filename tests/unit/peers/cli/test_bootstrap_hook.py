"""The founder's hook: commands and URLs that work, fail or hang."""

import json
import socket
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from peers.cli.bootstrap import hook
from peers.cli.bootstrap.hook import MAX_WAITING, Hook, parse_hook
from peers.cli.bootstrap.notices import Notice
from swarm.errors import UsageError
from swarm.net import web

NOTICE = Notice("spring", "alarm", "Frühling: $(exit 1) `false` \"'")


def test_command_hook_receives_the_notice_verbatim(tmp_path: Path) -> None:
    with Hook(parse_hook(f"sh -c '(echo $TAPESTRY_NOTICE; cat) > {tmp_path}/got'"), pytest.fail) as founder:
        founder.send(NOTICE)
    assert (tmp_path / "got").read_text() == f"alarm\n{NOTICE.text}\n"


def test_url_hook_receives_json_and_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            got.append((self.path, json.loads(self.rfile.read(int(self.headers["Content-Length"])))))
            self.send_response(503 if len(got) == 1 else 204)
            self.end_headers()

    got = list[object]()
    said = list[str]()
    monkeypatch.setattr(hook, "_PAUSES_S", (0, 0, 0))
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.timeout = 30
        with Hook(parse_hook(f"http://127.0.0.1:{server.server_port}/a?key=secret"), said.append) as founder:
            founder.send(NOTICE)
            server.handle_request()
            server.handle_request()
    assert got == 2 * [("/a?key=secret", {"run": "spring", "kind": "alarm", "text": NOTICE.text})]
    assert len(said) == 1
    assert "503" in said[0]
    assert "secret" not in said[0]


def test_hooks_that_hang_are_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web, "ANSWER_LIMIT_S", 0.2)
    with pytest.raises(OSError, match="did not end"):
        parse_hook("sh -c 'sleep 600 & wait'")(NOTICE)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(web.WebLostError, match="no answer"):
        parse_hook(f"http://127.0.0.1:{silent.getsockname()[1]}")(NOTICE)


def test_hanging_hook_does_not_block_and_its_queue_is_bounded() -> None:
    goes_on = threading.Event()
    got = list[Notice]()
    messages = list[str]()
    with Hook(lambda notice: (goes_on.wait(), got.append(notice)), messages.append) as founder:
        for number in range(200):
            founder.send(Notice("spring", "alarm", str(number)))
        goes_on.set()
    assert len(got) <= MAX_WAITING + 1
    assert got[-1].text == "199"
    assert len(got) + len(messages) == 200


@pytest.mark.parametrize(
    "text",
    [
        " ",
        "no-such-program",
        "sh 'open",
        "sh\nsh",
        "sh " * 2000,
        "ftp://a/secret",
        "http://a/secret",
        "https://u:secret@a",
    ],
    ids=range(8),
)
def test_bad_hooks_are_refused(text: str) -> None:
    with pytest.raises(UsageError, match="--hook") as caught:
        parse_hook(text)
    assert "secret" not in str(caught.value)
