"""Sends figures to Weights & Biases, with two of the requests that its own library makes (version 0.31).

    /graphql                                UpsertBucket creates or finds the W&B run for this peer in this Tapestry run
    /files/ENTITY/PROJECT/RUN/file_stream   appends lines to wandb-history.jsonl, and sets the newest as the summary

A peer that restarts continues the same W&B run, because its name is derived from the run id and the peer id, and the
server reports how many lines it already has.
"""

import base64
from collections.abc import Sequence
from urllib.parse import quote

import blake3
import msgspec

from swarm.net.web import Post, WebRefusedError
from swarm.node.sinks.reporter import AuditedWeb, Author
from swarm.telemetry.figures import Figures

_NAME_CHARACTERS = 16
_UPSERT = """mutation UpsertBucket($name: String, $project: String, $displayName: String, $config: JSONString) {
  upsertBucket(input: {name: $name, modelName: $project, displayName: $displayName, config: $config}) {
    bucket { name project { name entity { name } } historyLineCount }
  }
}"""


# The parts of the GraphQL answer to `_UPSERT` that the client reads.
class _Named(msgspec.Struct, frozen=True):
    name: str


class _Project(msgspec.Struct, frozen=True):
    name: str
    entity: _Named


class _Bucket(msgspec.Struct, frozen=True, rename="camel"):
    name: str
    project: _Project
    history_line_count: int | None = None


class _Upserted(msgspec.Struct, frozen=True):
    bucket: _Bucket


class _Data(msgspec.Struct, frozen=True, rename="camel"):
    upsert_bucket: _Upserted | None = None


class _Fault(msgspec.Struct, frozen=True):
    message: str = ""


class _Answer(msgspec.Struct, frozen=True):
    data: _Data | None = None
    errors: tuple[_Fault, ...] = ()


class Wandb:
    """The client for one W&B run."""

    def __init__(self, project: str, author: Author, key: str) -> None:
        self._project = project
        self._author = author
        self._headers = {"Authorization": "Basic " + base64.b64encode(f"api:{key}".encode()).decode()}
        self._stream_path = ""
        """The path of the file stream, once the W&B run exists."""
        self._line_count = 0
        """The number of history lines that the server has."""

    async def send_figures(self, web: AuditedWeb, lines: Sequence[Figures]) -> None:
        """Send the figures of some rounds (see `Client.send_figures`), after opening the W&B run if necessary."""
        if not self._stream_path:
            await self._open_run(web)

        content = [_format_line(figures, step) for step, figures in enumerate(lines, self._line_count)]
        files = {
            "wandb-history.jsonl": {"offset": self._line_count, "content": content},
            "wandb-summary.json": {"offset": 0, "content": content[-1:]},
        }
        await self._post_to_stream(web, {"files": files, "uploaded": []})
        self._line_count += len(lines)

    async def send_heartbeat(self, web: AuditedWeb) -> None:
        """Send an empty request, because W&B shows a run as crashed after a few minutes of silence."""
        if self._stream_path:
            await self._post_to_stream(web, {})

    async def end(self, web: AuditedWeb) -> None:
        """Mark the W&B run as finished."""
        if self._stream_path:
            await self._post_to_stream(web, {"files": {}, "uploaded": [], "complete": True, "exitcode": 0})

    async def _open_run(self, web: AuditedWeb) -> None:
        """Create or find the W&B run, and learn its file stream and the length of its history."""
        name = blake3.blake3(f"{self._author.run_id}/{self._author.peer}".encode()).hexdigest()[:_NAME_CHARACTERS]
        config = {field: {"value": value} for field, value in self._author.config.items()}
        variables = {
            "name": name,
            "project": self._project,
            "displayName": self._author.title,
            "config": msgspec.json.encode(config).decode(),
        }
        body = {"query": _UPSERT, "variables": variables, "operationName": "UpsertBucket"}
        response = await web.post(Post("/graphql", msgspec.json.encode(body), self._headers))

        try:
            answer = msgspec.json.decode(response, type=_Answer)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            raise WebRefusedError("it does not answer as Weights & Biases does") from None
        if answer.data is None or answer.data.upsert_bucket is None:
            message = answer.errors[0].message if answer.errors else "no run was made"
            raise WebRefusedError(f"Weights & Biases says: {message[:200]}")

        bucket = answer.data.upsert_bucket.bucket
        parts = (bucket.project.entity.name, bucket.project.name, bucket.name)
        run_path = "/".join(quote(part, safe="") for part in parts)
        self._stream_path = f"/files/{run_path}/file_stream"
        self._line_count = max(0, bucket.history_line_count or 0)

    async def _post_to_stream(self, web: AuditedWeb, content: object) -> None:
        await web.post(Post(self._stream_path, msgspec.json.encode(content), self._headers))


def _format_line(figures: Figures, step: int) -> str:
    """Return one line of history. `_step` counts lines, because it must always grow and rounds can be rolled back."""
    fields = {"_step": step, "_timestamp": figures.at, **msgspec.to_builtins(figures)}
    return msgspec.json.encode(fields).decode()
