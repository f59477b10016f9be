"""A Hugging Face hub on loopback, with one model, one data set, and the faults of the real one."""

import hashlib
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import cast
from urllib.parse import unquote, urlsplit

import pytest
from huggingface_hub import constants

REPO = "maker/tiny-1.5"
"""The id of the hub's only model."""
DATASET = "maker/texts"
"""The id of its only data set."""
COMMIT = "c0ffee00" * 5
"""The only commit of both."""
_REVISIONS = ("main", "v1", "refs/pr/2", COMMIT)


class StandInHub(HTTPServer):
    """The server. A test sets what it serves and how it fails, and reads what was requested."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.files: dict[str, bytes] = {}
        """The files of both the model and the data set, by name."""
        self.card: dict[str, object] = {}
        """The front matter of the data set's card."""

        self.fault = ""
        """How the hub misbehaves, if at all.

        - "gated": files need a login.
        - "busy": every request gets the status 503.
        - "portal": every request gets a web page, as from a hotel's network.
        - "cut" or "damaged": the model's weights arrive incomplete, or with wrong bytes.
        - "whole": requests for a range of bytes get the whole file.
        """
        self.busy_after_bytes = 2**60
        """Once `sent_bytes` has reached this, requests for the data set's files get the status 503."""
        self.rate_limited_requests = 0
        """Until `requests` exceeds this, every request hits a rate limit."""

        self.requests = 0
        self.sent_bytes = 0
        """The bytes sent for the data set's files, and for ranges of the model's."""
        self.downloaded: list[str] = []
        """The file's name for each download."""


class _Handler(BaseHTTPRequestHandler):
    @property
    def _hub(self) -> StandInHub:
        return cast(StandInHub, self.server)

    def do_GET(self) -> None:
        hub = self._hub
        path = unquote(urlsplit(self.path).path)
        hub.requests += 1
        if hub.requests <= hub.rate_limited_requests:
            self._answer(HTTPStatus.TOO_MANY_REQUESTS, headers={"Retry-After": "0"})
        elif hub.fault == "busy":
            self._answer(HTTPStatus.SERVICE_UNAVAILABLE, b"<html>")
        elif hub.fault == "portal":
            self._answer(HTTPStatus.OK, b"<html>")
        elif f"/datasets/{DATASET}/" in path:
            self._serve_dataset(path.partition(f"/{DATASET}/")[2])
        elif f"/{REPO}/" not in path:
            self._refuse(HTTPStatus.UNAUTHORIZED, "RepoNotFound")
        elif path.startswith("/api/"):
            self._describe_model(revision=path.partition("/revision/")[2])
        else:
            self._serve_model_file(path.removeprefix(f"/{REPO}/resolve/{COMMIT}/"))

    do_HEAD = do_GET

    def _describe_model(self, revision: str) -> None:
        if revision not in _REVISIONS:
            self._refuse(HTTPStatus.NOT_FOUND, "RevisionNotFound")
            return
        files = [_describe_file(name, data) for name, data in self._hub.files.items()]
        self._answer_json({"id": REPO, "sha": COMMIT, "siblings": files})

    def _serve_model_file(self, name: str) -> None:
        hub = self._hub
        if hub.fault == "gated":
            self._refuse(HTTPStatus.UNAUTHORIZED, "GatedRepo")
            return

        data = hub.files[name]
        headers = {"X-Repo-Commit": COMMIT, "ETag": hashlib.sha256(data).hexdigest()}
        if self.command == "GET":
            hub.downloaded.append(name)
            if name.endswith(".safetensors") and hub.fault == "cut":
                data = data[:3]
            elif name.endswith(".safetensors") and hub.fault == "damaged":
                data = data[::-1]

        if not self.headers["Range"] or hub.fault == "whole":
            self._answer(HTTPStatus.OK, data, headers)
            return
        first, _, _ = self.headers["Range"].removeprefix("bytes=").partition("-")
        data = data[int(first) :]
        hub.sent_bytes += len(data)
        self._answer(HTTPStatus.PARTIAL_CONTENT, data, headers)

    def _serve_dataset(self, path: str) -> None:
        """Answer `revision/REVISION`, `tree/COMMIT/FOLDER` or `resolve/COMMIT/FILE`."""
        route, _, rest = path.partition("/")
        name = rest.removeprefix(COMMIT).removeprefix("/")
        if route == "revision" and rest in _REVISIONS:
            self._describe_dataset()
        elif not rest.startswith(COMMIT):
            self._refuse(HTTPStatus.NOT_FOUND, "RevisionNotFound")
        elif route == "tree":
            self._list_dataset_folder(name)
        else:
            self._serve_dataset_file(name)

    def _describe_dataset(self) -> None:
        hub = self._hub
        gated = "auto" if hub.fault == "gated" else False
        files = [{"rfilename": name} for name in hub.files]
        self._answer_json({"id": DATASET, "sha": COMMIT, "cardData": hub.card, "gated": gated, "siblings": files})

    def _list_dataset_folder(self, folder: str) -> None:
        entries = [
            {"type": "file", "path": name, "size": len(data), "oid": hashlib.sha1(data).hexdigest()}
            for name, data in self._hub.files.items()
            if not folder or name.startswith(f"{folder}/")
        ]
        if entries:
            self._answer_json(entries)
        else:
            self._refuse(HTTPStatus.NOT_FOUND, "EntryNotFound")

    def _serve_dataset_file(self, name: str) -> None:
        hub = self._hub
        if hub.fault == "gated" and not self.headers["Authorization"]:
            self._refuse(HTTPStatus.UNAUTHORIZED, "GatedRepo")
            return
        if hub.sent_bytes >= hub.busy_after_bytes:
            self._answer(HTTPStatus.SERVICE_UNAVAILABLE)
            return

        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        ignores_range = hub.fault == "whole"
        data = hub.files[name] if ignores_range else hub.files[name][first : last + 1]
        hub.downloaded.append(name)
        hub.sent_bytes += len(data)
        self._answer(HTTPStatus.OK if ignores_range else HTTPStatus.PARTIAL_CONTENT, data)

    def _answer_json(self, document: object) -> None:
        self._answer(HTTPStatus.OK, json.dumps(document).encode())

    def _refuse(self, status: HTTPStatus, error_code: str) -> None:
        self._answer(status, headers={"X-Error-Code": error_code})

    def _answer(self, status: HTTPStatus, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
        self.send_response_only(status)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            with suppress(ConnectionError):  # the client may hang up once it has seen the headers
                self.wfile.write(body)


def _describe_file(name: str, data: bytes) -> dict[str, object]:
    """Return a file's entry in the model's listing. Weights are stored with Git LFS, which adds their hash."""
    entry: dict[str, object] = {"rfilename": name, "size": len(data)}
    if name.endswith(".safetensors"):
        entry["lfs"] = {"size": len(data), "sha256": hashlib.sha256(data).hexdigest(), "pointerSize": 130}
    return entry


@contextmanager
def stand_in_hub(cache: Path) -> Iterator[StandInHub]:
    """Start a new hub, and point `huggingface_hub` in this process at it and at an empty cache."""
    with StandInHub() as hub, pytest.MonkeyPatch.context() as patch:
        address = f"http://127.0.0.1:{hub.server_port}"
        patch.setattr(constants, "ENDPOINT", address)
        patch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", address + "/{repo_id}/resolve/{revision}/{filename}")
        patch.setattr(constants, "HF_HUB_CACHE", str(cache))
        patch.setattr(constants, "HF_HUB_OFFLINE", False)
        patch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        patch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
        threading.Thread(target=hub.serve_forever, kwargs={"poll_interval": 0.01}).start()
        try:
            yield hub
        finally:
            hub.shutdown()
