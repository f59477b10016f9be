"""`tapestry bootstrap --hook` sends notices about a run to a command or a URL of the founder's choice.

A hook that fails or hangs must not hold up the server, and no message may show its URL, which often holds a secret.
"""

import json
import socket
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest

from peers.cli.bootstrap import hook as hook_module
from peers.cli.bootstrap.hook import MAX_WAITING, Hook, parse_hook
from peers.cli.bootstrap.notices import Notice
from swarm.errors import UsageError
from swarm.net import web
from swarm.text import escaping

NOTICE = Notice(run="spring", kind="alarm", text="Frühling: $(exit 1) `false` \"'")
"""Its text would not survive if a shell interpreted it."""


def test_command_hook_receives_the_notice_verbatim(tmp_path: Path) -> None:
    command = f"sh -c '(echo $TAPESTRY_NOTICE; cat) > {tmp_path}/received'"

    with Hook(parse_hook(command), warn=pytest.fail) as hook:
        hook.send(NOTICE)

    assert (tmp_path / "received").read_text() == f"alarm\n{NOTICE.text}\n"


def test_command_hook_keeps_its_backslashes_on_windows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(escaping, "sys", SimpleNamespace(platform="win32"))
    monkeypatch.chdir(tmp_path)

    parse_hook(r"tee logs\notices.txt")(NOTICE)

    assert Path(r"logs\notices.txt").exists()


def test_url_hook_receives_json_and_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hook_module, "_PAUSES_S", (0, 0, 0))
    statuses = iter([HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.NO_CONTENT])
    paths = list[str]()
    bodies = list[object]()
    warnings = list[str]()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            paths.append(self.path)
            bodies.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(next(statuses))
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.timeout = 30
        url = f"http://127.0.0.1:{server.server_port}/a?key=secret"
        with Hook(parse_hook(url), warn=warnings.append) as hook:
            hook.send(NOTICE)
            server.handle_request()
            server.handle_request()

    assert paths == ["/a?key=secret"] * 2
    assert bodies == [{"run": "spring", "kind": "alarm", "text": NOTICE.text}] * 2
    (warning,) = warnings
    assert "503" in warning
    assert "secret" not in warning


def test_a_command_that_hangs_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web, "ANSWER_LIMIT_S", 0.2)
    deliver = parse_hook("sh -c 'sleep 600 & wait'")

    with pytest.raises(OSError, match="did not end"):
        deliver(NOTICE)


def test_a_server_that_never_answers_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web, "ANSWER_LIMIT_S", 0.2)

    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        _, port = silent_server.getsockname()
        deliver = parse_hook(f"http://127.0.0.1:{port}")
        with pytest.raises(web.WebLostError, match="no answer"):
            deliver(NOTICE)


def test_hanging_hook_does_not_block_and_its_queue_is_bounded() -> None:
    released = threading.Event()
    delivered = list[Notice]()
    warnings = list[str]()

    def deliver_once_released(notice: Notice) -> None:
        released.wait()
        delivered.append(notice)

    with Hook(deliver_once_released, warn=warnings.append) as hook:
        for number in range(200):
            hook.send(Notice(run="spring", kind="alarm", text=str(number)))
        released.set()

    assert len(delivered) <= MAX_WAITING + 1  # the queue, and the one that was being delivered
    assert delivered[-1].text == "199"
    assert len(warnings) == 200 - len(delivered)  # one for each dropped notice


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(" ", id="blank"),
        pytest.param("no-such-program", id="missing program"),
        pytest.param("sh 'open", id="unclosed quotation"),
        pytest.param("sh\nsh", id="two lines"),
        pytest.param("sh " * 2000, id="too long"),
        pytest.param("ftp://a/secret", id="other protocol"),
        pytest.param("http://a/secret", id="unencrypted to another host"),
        pytest.param("https://u:secret@a", id="password in the URL"),
    ],
)
def test_bad_hooks_are_refused(text: str) -> None:
    with pytest.raises(UsageError, match="--hook") as refusal:
        parse_hook(text)

    assert "secret" not in str(refusal.value)
