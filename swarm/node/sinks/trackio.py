"""Sends figures to a Trackio server, in the form of its HTTP interface (0.43).

    /api/bulk_log       lines with an id each, so that a line that is sent twice counts once

A user's own server wants its write token. A server in a Hugging Face Space wants a Hugging Face token that may write to
the Space. That token is in the request itself, as Trackio's own library sends it, and in a header for private Spaces.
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
    """One run of a Trackio project."""

    def __init__(self, project: str, author: Author, key: str, *, is_space: bool = False) -> None:
        """`key` is the server's write token, or for a Space a Hugging Face token."""
        self._project = project
        self._author = author
        self._is_space = is_space
        self._hf_token = key if is_space and key else None
        self._headers: dict[str, str] = {}
        if key:
            self._headers = {"Authorization": f"Bearer {key}"} if is_space else {"x-trackio-write-token": key}
        self._id = blake3.blake3(f"{author.run_id}/{author.peer}".encode()).hexdigest()[:_NAME_CHARACTERS]

    async def tell(self, web: AuditedWeb, lines: Sequence[Figures]) -> None:
        if self._is_space and self._hf_token is None:
            raise WebRefusedError("a Hugging Face Space wants a token that may write to it: set HF_TOKEN")
        logs = [
            {
                "project": self._project,
                "run": self._author.title,
                "run_id": self._id,
                "metrics": msgspec.to_builtins(each),
                "step": each.round,
                "config": self._author.config,
                "log_id": f"{self._id}/{each.round}/{each.at:.3f}",
            }
            for each in lines
        ]
        asked = {"args": [], "kwargs": {"logs": logs, "hf_token": self._hf_token}}
        data = await web.post(Post("/api/bulk_log", msgspec.json.encode(asked), self._headers))
        try:
            answer = msgspec.json.decode(data, type=_Answer)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            raise WebRefusedError("it does not answer as Trackio does") from None
        if answer.error is not None:
            raise WebRefusedError(f"Trackio says: {answer.error[:200]}")

    async def end(self, web: AuditedWeb) -> None:
        """Trackio's runs have no end."""
