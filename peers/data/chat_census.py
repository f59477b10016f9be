"""Counts the documents or conversations in a data file as a peer would read them, for `tapestry data show`."""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from peers.data.accounting import Accounting, relative_name
from peers.data.chat import ChatTemplate, Conversation
from peers.data.duplicates import DUPLICATE_REMARKS, Duplicates
from peers.data.formats.rows import describe_format
from peers.data.gather import DataFile, Parts, parts_of, read_from
from peers.data.shards.chat_files import MAX_TOKENS, conversations_in, has_conversations
from peers.data.shards.layout import Shard
from peers.data.shards.text import shard_path
from peers.documents.remarks import Remark
from swarm.errors import DataError
from swarm.sovereignty.files.formats import TOKENS_SUFFIX
from swarm.sovereignty.files.labelling import LabelledFile


@dataclass(frozen=True)
class Census:
    """A dry run of reading data files, which notes skipped rows and cut conversations in `accounting`.

    All methods may raise DataError or ModelError.
    """

    accounting: Accounting
    template: ChatTemplate | None = None
    """The model's template. Without it, tokens are not counted, and only rows without a conversation are skipped."""
    sequence_length: int | None = None
    duplicates: Duplicates | None = None
    """The filter for duplicates, or None for evaluation files."""
    read: Callable[..., Parts] = parts_of
    """Reads a file's text, with the arguments of `parts_of`."""

    def describe(self, labelled: LabelledFile, *, with_text: bool) -> dict[str, Any]:
        """Read a file, and return its entry in the output of `--json`."""
        file = DataFile.of(labelled)
        counts = self.count(file, with_text=with_text)
        with labelled.path.open("rb") as source:
            file_format = describe_format(source, file.name, file.encoding)
        return {
            "path": relative_name(self.accounting.folder, labelled.path),
            "dataset": file.dataset,
            "label": labelled.dataset.label.value,
            "format": file_format,
            "bytes": labelled.size_bytes,
            "remarks": [
                {"what": remark.what, "count": count, "remedy": remark.remedy}
                for remark, count in self.accounting.remarks.counts_in(file.name).items()
                if _is_reason_to_look(remark, file)
            ],
        } | counts

    def parts(self, file: DataFile) -> Parts:
        """Return the parts of a file's text, as `parts_of` does, without the duplicates that a peer would drop."""
        read = partial(self.read, file, remarks=self.accounting.remarks)
        return self.duplicates.parts(file, read) if self.duplicates else read()

    def texts(self, file: DataFile) -> Iterator[str]:
        """Yield each conversation of a file as text, with the role before each turn."""
        return (_format_conversation(conversation) for conversation, _ in self._usable_conversations(file))

    def count(self, file: DataFile, *, with_text: bool) -> dict[str, Any]:
        """Read a file, and return its numbers of documents and bytes, and perhaps its text."""
        if file.name.endswith(TOKENS_SUFFIX):
            counts = _count_conversation_shard(Path(file.name))
            if counts is not None:
                return counts
        if has_conversations(file):
            return self._count_conversations(file, with_text=with_text)
        return self._count_documents(file, with_text=with_text)

    def _count_documents(self, file: DataFile, *, with_text: bool) -> dict[str, Any]:
        documents = 0
        text_bytes = 0
        parts: list[bytes] = []
        for part, ends_document in self.parts(file):
            if ends_document:
                documents += 1
            text_bytes += len(part)
            if with_text:
                parts.append(part)

        skipped_rows = self.accounting.remarks.skipped_in(file.name)
        counts: dict[str, Any] = {"documents": documents, "skipped_rows": skipped_rows, "text_bytes": text_bytes}
        if with_text:
            counts["text"] = b"".join(parts).decode()
        return counts

    def _count_conversations(self, file: DataFile, *, with_text: bool) -> dict[str, Any]:
        tally = self.accounting.tally
        skipped_before = tally.skipped
        counts: dict[str, Any] = {"conversations": 0, "text_bytes": 0}
        texts: list[str] = []
        for conversation, token_counts in self._usable_conversations(file):
            counts["conversations"] += 1
            counts["text_bytes"] += conversation.text_bytes
            for key, count in token_counts.items():
                counts[key] = counts.get(key, 0) + count
            if with_text:
                texts.append(_format_conversation(conversation))

        counts["documents"] = counts["conversations"]
        counts["skipped_rows"] = tally.skipped - skipped_before
        if with_text:
            counts["text"] = "".join(texts)
        return counts

    def _usable_conversations(self, file: DataFile) -> Iterator[tuple[Conversation, dict[str, int]]]:
        """Yield the conversations that a peer would train on, each with its token counts if there is a template."""
        tally = self.accounting.tally
        remarks = self.accounting.remarks
        max_tokens = MAX_TOKENS if self.sequence_length is None else self.sequence_length + 1
        conversations = read_from(file, lambda source: conversations_in(source, file, tally, remarks), None)
        if self.duplicates:
            conversations = self.duplicates.rows(file, conversations)

        for conversation in conversations:
            if self.template is None:
                yield conversation, {}
                continue
            tokens = self.template.encode(conversation, max_tokens, tally)
            if tokens is not None:
                yield conversation, {"tokens": len(tokens.ids), "answer_tokens": sum(tokens.is_target)}


def _is_reason_to_look(remark: Remark, file: DataFile) -> bool:
    """Return whether a remark belongs beside the file's name, and not only in the summary of the folder."""
    is_whole_copy = file.is_document and remark in DUPLICATE_REMARKS
    return not (remark.field or remark.is_routine or is_whole_copy)


def _count_conversation_shard(tokens_file: Path) -> dict[str, Any] | None:
    """Return the counts of a shard of conversations, or None if the shard holds plain text or cannot be opened."""
    try:
        shard = Shard(shard_path(tokens_file))
    except DataError:
        return None  # reading it as text reports the cause
    if not shard.has_conversations:
        return None
    return {
        "conversations": len(shard.ends_D),
        "documents": len(shard.ends_D),
        "skipped_rows": 0,
        "text_bytes": 0,
        "tokens": len(shard.tokens_T),
        "answer_tokens": shard.count_targets(),
    }


def _format_conversation(conversation: Conversation) -> str:
    if conversation.form == "plain":
        return "".join(turn["content"] for turn in conversation.turns) + "\n"

    lines: list[str] = []
    if conversation.tools:
        lines.append(f"tools: {json.dumps(conversation.tools, ensure_ascii=False)}\n")
    for index, turn in enumerate(conversation.turns):
        if "thinking" in turn:
            lines.append(f"reasoning: {turn['thinking']}\n")
        speaker = turn["role"]
        if speaker == "assistant" and index not in conversation.answers:
            speaker += " (not learnt)"
        calls = json.dumps(turn["tool_calls"], ensure_ascii=False, default=str) if "tool_calls" in turn else ""
        lines.append(f"{speaker}: {turn['content']}{calls}\n")
    return "".join(lines) + "\n"
