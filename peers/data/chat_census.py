"""Counts the documents and conversations in a data file as a peer would take them, for `tapestry data show`."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from peers.data.accounting import Accounting, relative_name
from peers.data.chat import ChatTemplate, Conversation
from peers.data.duplicates import Duplicates
from peers.data.formats.rows import describe_format
from peers.data.gather import DataFile, Parts, parts_of, read_from
from peers.data.shards.chat_files import MAX_TOKENS, conversations_in, has_conversations
from peers.data.shards.layout import Shard
from peers.data.shards.text import shard_path
from swarm.errors import DataError
from swarm.sovereignty.files.formats import TOKENS_SUFFIX
from swarm.sovereignty.files.labelling import LabelledFile


@dataclass(frozen=True)
class Census:
    """Notes the skipped and cut conversations in `accounting`. All methods raise DataError or ModelError."""

    accounting: Accounting
    template: ChatTemplate | None = None
    """Without it, only rows without a conversation are known to be skipped."""
    sequence_length: int | None = None
    duplicates: Duplicates | None = None
    """None for files that are only scored on."""

    def describe(self, labelled: LabelledFile, *, with_text: bool) -> dict[str, Any]:
        """A file's entry in the document of `--json`."""
        file = DataFile.of(labelled)
        counts = _of_shard(Path(file.name)) if file.name.endswith(TOKENS_SUFFIX) else None
        counts = counts or (self._of_chats if has_conversations(file) else self._of_text)(file, with_text=with_text)
        with labelled.path.open("rb") as opened:
            form = describe_format(opened, file.name, file.encoding)
        return {
            "path": relative_name(self.accounting.folder, labelled.path),
            "dataset": file.dataset,
            "label": labelled.dataset.label.value,
            "format": form,
            "bytes": labelled.size_bytes,
        } | counts

    def _of_text(self, file: DataFile, *, with_text: bool) -> dict[str, Any]:
        remarks, documents, text_bytes = self.accounting.remarks, 0, 0
        kept: list[bytes] = []
        for part, ends_document in self.parts(file):
            documents += ends_document
            text_bytes += len(part)
            if with_text:
                kept.append(part)
        counts = {"documents": documents, "skipped_rows": remarks.skipped_in(file.name), "text_bytes": text_bytes}
        return counts | ({"text": b"".join(kept).decode()} if with_text else {})

    def _of_chats(self, file: DataFile, *, with_text: bool) -> dict[str, Any]:
        tally = self.accounting.tally
        before, found = tally.skipped, {"conversations": 0, "text_bytes": 0}
        kept: list[str] = []
        for conversation, counts in self._taken(file):
            for key, count in {"conversations": 1, "text_bytes": conversation.text_bytes, **counts}.items():
                found[key] = found.get(key, 0) + count
            if with_text:
                kept.append(_as_text(conversation))
        more = {"documents": found["conversations"], "skipped_rows": tally.skipped - before}
        return found | more | ({"text": "".join(kept)} if with_text else {})

    def parts(self, file: DataFile) -> Parts:
        return self.duplicates.parts(file) if self.duplicates else parts_of(file, remarks=self.accounting.remarks)

    def texts(self, file: DataFile) -> Iterator[str]:
        """Each conversation of a file, with the role before each turn."""
        return (_as_text(conversation) for conversation, _ in self._taken(file))

    def _taken(self, file: DataFile) -> Iterator[tuple[Conversation, dict[str, int]]]:
        tally, remarks = self.accounting.tally, self.accounting.remarks
        longest = MAX_TOKENS if self.sequence_length is None else self.sequence_length + 1
        found = read_from(file, lambda source: conversations_in(source, file, tally, remarks), None)
        for each in self.duplicates.rows(file, found) if self.duplicates else found:
            if self.template is None:
                yield each, {}
            elif (tokens := self.template.encode(each, longest, tally)) is not None:
                yield each, {"tokens": len(tokens.ids), "answer_tokens": sum(tokens.is_target)}


def _of_shard(tokens: Path) -> dict[str, Any] | None:
    try:
        shard = Shard(shard_path(tokens))
    except DataError:
        return None  # reading it as text names the cause
    if not shard.has_conversations:
        return None
    counts = {"conversations": len(shard.ends_D), "documents": len(shard.ends_D), "skipped_rows": 0, "text_bytes": 0}
    return counts | {"tokens": len(shard.tokens_T), "answer_tokens": shard.count_targets()}


def _as_text(conversation: Conversation) -> str:
    if conversation.form == "plain":
        return "".join(turn["content"] for turn in conversation.turns) + "\n"
    lines: list[str] = []
    if conversation.tools:
        lines.append(f"tools: {json.dumps(conversation.tools, ensure_ascii=False)}\n")
    for number, turn in enumerate(conversation.turns):
        lines += [f"reasoning: {turn['thinking']}\n"] if "thinking" in turn else []
        mark = " (not learnt)" if turn["role"] == "assistant" and number not in conversation.answers else ""
        calls = json.dumps(turn["tool_calls"], ensure_ascii=False, default=str) if "tool_calls" in turn else ""
        lines.append(f"{turn['role']}{mark}: {turn['content']}{calls}\n")
    return "".join(lines) + "\n"
