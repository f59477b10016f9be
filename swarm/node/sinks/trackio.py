"""Sends figures to a Trackio server, through the `/api/bulk_log` endpoint of its HTTP interface (version 0.43).

Each log entry has an id, so one that is sent twice counts only once.

A self-hosted server requires its write token. A server in a Hugging Face Space requires a Hugging Face token that may
write to the Space. That token goes in the request's body, as with Trackio's own library, and also in a header, which
private Spaces need.
"""

from collections.abc import Sequence

import blake3
import msgspec

from swarm.net.web import Post, WebRefusedError
from swarm.node.sinks.reporter import AuditedWeb, Author
from swarm.telemetry.figures import Figures

_NAME_CHARACTERS = 32


class _Answer(msgspec.Struct, frozen=True):
    error: str | None = None


class Trackio:
    """The client for one run in a Trackio project."""

    def __init__(self, project: str, author: Author, key: str, *, is_space: bool = False) -> None:
        """Create the client. `key` is the server's write token, or a Hugging Face token for a Space."""
        self._project = project
        self._author = author
        self._is_space = is_space
        self._hf_token = key if is_space and key else None
        self._headers: dict[str, str] = {}
        if key:
            self._headers = {"Authorization": f"Bearer {key}"} if is_space else {"x-trackio-write-token": key}
        self._id = blake3.blake3(f"{author.run_id}/{author.peer}".encode()).hexdigest()[:_NAME_CHARACTERS]

    async def send_figures(self, web: AuditedWeb, lines: Sequence[Figures]) -> None:
        """Send the figures of some rounds (see `Client.send_figures`)."""
        if self._is_space and self._hf_token is None:
            raise WebRefusedError("a Hugging Face Space wants a token that may write to it: set HF_TOKEN")

        logs = [
            {
                "project": self._project,
                "run": self._author.title,
                "run_id": self._id,
                "metrics": msgspec.to_builtins(figures),
                "step": figures.round,
                "config": self._author.config,
                "log_id": f"{self._id}/{figures.round}/{figures.at:.3f}",
            }
            for figures in lines
        ]
        body = {"args": [], "kwargs": {"logs": logs, "hf_token": self._hf_token}}
        response = await web.post(Post("/api/bulk_log", msgspec.json.encode(body), self._headers))

        try:
            answer = msgspec.json.decode(response, type=_Answer)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            raise WebRefusedError("it does not answer as Trackio does") from None
        if answer.error is not None:
            raise WebRefusedError(f"Trackio says: {answer.error[:200]}")

    async def end(self, web: AuditedWeb) -> None:
        """Do nothing, because Trackio's runs have no end."""
