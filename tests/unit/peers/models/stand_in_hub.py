"""A Hugging Face hub on loopback, with one model, one data set, and the faults of the real one."""

import hashlib
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import cast
from urllib.parse import unquote, urlsplit

import pytest
from huggingface_hub import constants

REPO = "maker/tiny-1.5"
COMMIT = "c0ffee00" * 5
DATASET = "maker/texts"


class StandInHub(HTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.files: dict[str, bytes] = {}
        self.fault = ""
        """Empty, "gated", "busy" or "portal"; or for the weights "cut" or "damaged"; or "whole", without ranges."""
        self.card: dict[str, object] = {}
        """The front matter of the data set's card. Its files are `files`."""
        self.sent_bytes = 0
        self.busy_after_bytes = 2**60
        """After this many bytes of a data set's files, the hub answers that it is busy."""
        self.requests = 0
        self.rate_limited_requests = 0
        """The number of initial requests that hit a rate limit."""
        self.downloaded: list[str] = []


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        hub = cast(StandInHub, self.server)
        path = unquote(urlsplit(self.path).path)
        hub.requests += 1
        if hub.requests <= hub.rate_limited_requests:
            self._answer(429, {"Retry-After": "0"})
        elif hub.fault in ("busy", "portal"):
            self._answer(503 if hub.fault == "busy" else 200, {}, b"<html>")
        elif f"/datasets/{DATASET}/" in path:
            self._of_dataset(hub, path.partition(f"/{DATASET}/")[2])
        elif f"/{REPO}/" not in path:
            self._answer(401, {"X-Error-Code": "RepoNotFound"})
        elif not path.startswith("/api/"):
            self._file(hub, path.removeprefix(f"/{REPO}/resolve/{COMMIT}/"))
        elif path.partition("/revision/")[2] in ("main", "v1", "refs/pr/2", COMMIT):
            files = [_described(name, data) for name, data in hub.files.items()]
            self._answer(200, {}, json.dumps({"id": REPO, "sha": COMMIT, "siblings": files}).encode())
        else:
            self._answer(404, {"X-Error-Code": "RevisionNotFound"})

    do_HEAD = do_GET

    def _file(self, hub: StandInHub, name: str) -> None:
        if hub.fault == "gated":
            self._answer(401, {"X-Error-Code": "GatedRepo"})
            return
        data = hub.files[name]
        headers = {"X-Repo-Commit": COMMIT, "ETag": hashlib.sha256(data).hexdigest()}
        if self.command == "GET":
            hub.downloaded.append(name)
            if name.endswith(".safetensors"):
                data = {"cut": data[:3], "damaged": data[::-1]}.get(hub.fault, data)
        if (wanted := self.headers["Range"]) and hub.fault != "whole":
            data = data[int(wanted.removeprefix("bytes=").partition("-")[0]) :]
            hub.sent_bytes += len(data)
            self._answer(206, headers, data)
        else:
            self._answer(200, headers, data)

    def _of_dataset(self, hub: StandInHub, path: str) -> None:
        route, _, rest = path.partition("/")
        name = rest.removeprefix(COMMIT).removeprefix("/")
        if route == "revision" and rest in ("main", "v1", "refs/pr/2", COMMIT):
            info = {"id": DATASET, "sha": COMMIT, "cardData": hub.card, "gated": hub.fault == "gated" and "auto"}
            self._answer(200, {}, json.dumps(info | {"siblings": [{"rfilename": each} for each in hub.files]}).encode())
        elif not rest.startswith(COMMIT):
            self._answer(404, {"X-Error-Code": "RevisionNotFound"})
        elif route == "tree":
            below = [
                {"type": "file", "path": each, "size": len(data), "oid": hashlib.sha1(data).hexdigest()}
                for each, data in hub.files.items()
                if not name or each.startswith(f"{name}/")
            ]
            self._answer(
                *((200, {}, json.dumps(below).encode()) if below else (404, {"X-Error-Code": "EntryNotFound"}))
            )
        elif hub.fault == "gated" and not self.headers["Authorization"]:
            self._answer(401, {"X-Error-Code": "GatedRepo"})
        elif hub.sent_bytes >= hub.busy_after_bytes:
            self._answer(503, {})
        else:
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            data = hub.files[name] if hub.fault == "whole" else hub.files[name][first : last + 1]
            hub.downloaded.append(name)
            hub.sent_bytes += len(data)
            self._answer(200 if hub.fault == "whole" else 206, {}, data)

    def _answer(self, status: int, headers: dict[str, str], body: bytes = b"") -> None:
        self.send_response_only(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            with suppress(ConnectionError):  # the client has seen enough
                self.wfile.write(body)


def _described(name: str, data: bytes) -> dict[str, object]:
    lfs = {"size": len(data), "sha256": hashlib.sha256(data).hexdigest(), "pointerSize": 130}
    return {"rfilename": name, "size": len(data)} | ({"lfs": lfs} if name.endswith(".safetensors") else {})


@contextmanager
def stand_in_hub(cache: Path) -> Iterator[StandInHub]:
    """Points `huggingface_hub` in this process at a new hub and an empty cache."""
    with StandInHub() as hub, pytest.MonkeyPatch.context() as patch:
        address = f"http://127.0.0.1:{hub.server_port}"
        patch.setattr(constants, "ENDPOINT", address)
        patch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", address + "/{repo_id}/resolve/{revision}/{filename}")
        patch.setattr(constants, "HF_HUB_CACHE", str(cache))
        patch.setattr(constants, "HF_HUB_OFFLINE", False)
        patch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        patch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
        threading.Thread(target=hub.serve_forever, args=(0.01,)).start()
        try:
            yield hub
        finally:
            hub.shutdown()
