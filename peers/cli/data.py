"""`tapestry data`: shows how a peer would use a data folder, before it takes part in a run."""

import os
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from peers.cli.output import JsonFlag, print_result
from peers.terminal.figures import format_count, format_size
from swarm.charter.countries import CODE_ALIASES, all_codes
from swarm.errors import DataError, PolicyError, UsageError
from swarm.sovereignty.lattice import join_all, restrictions_of
from swarm.sovereignty.policy import POLICY_NAME
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy
from swarm.text.escaping import printable

if TYPE_CHECKING:
    from peers.data.chat_census import Census
    from peers.data.choice import DataSelection
    from swarm.sovereignty.files.labelling import LabelledFile

app = typer.Typer(help="See what a peer would train on, before it does.")
_CONTROLS = {
    **{code: chr(0x2400 + code) for code in range(32) if chr(code) not in "\n\t"},
    **dict.fromkeys(range(0x7F, 0xA0), "\ufffd"),
}
"""Control characters, which could move a terminal's cursor or worse, as symbols."""
_MAX_NAMED = 3
_MAX_LISTED = 20
"""Files that the text lists for each cause of leaving them out."""


@app.command("show")
def show_data(
    folder: Annotated[Path, typer.Argument(help="Data folder, as for `tapestry join --data`.")],
    policy: Annotated[
        Path | None, typer.Option(help="Policy file that labels the data, instead of the folder's.")
    ] = None,
    text: Annotated[bool, typer.Option("--text", help="Print the text itself, as a trainer gets it.")] = False,
    tokenizer: Annotated[
        Path | None,
        typer.Option(metavar="MODEL", help="Try conversations with this model's chat template: a folder or an id."),
    ] = None,
    sequence_length: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="With --tokenizer: count conversations beyond this context.")
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Show file by file what a peer would train on, and what is left out and why. Reads every file to its end.

    Exit 1 with the cause if a peer would refuse the folder.
    """
    from peers.data.chat import ModelCheck
    from peers.data.chat_census import Census
    from peers.data.choice import select_data
    from peers.data.duplicates import Duplicates
    from peers.data.gather import DataFile
    from peers.data.policy_help import unlabelled_error
    from peers.models.locate import resolve

    if sequence_length is not None and tokenizer is None:
        raise UsageError("--sequence-length counts tokens: name the run's model with --tokenizer")
    if policy is None and folder.is_dir() and not (folder / POLICY_NAME).exists():
        raise unlabelled_error(folder, None)
    choice = select_data(folder, policy)
    _require_use_somewhere(choice)
    accounting = choice.for_peer()
    template = None
    if tokenizer is not None:
        check = accounting.remarks.check = ModelCheck(resolve(tokenizer, weights=False).folder)
        template = check.template
    duplicates = Duplicates(accounting.remarks, [DataFile.of(file) for file in choice.held_out])
    census = Census(accounting, template, sequence_length, duplicates)
    if text and not as_json:
        _print_text(choice.trained, census)
        accounting.print_notes()
        return
    document = _as_document(choice, census, with_text=text)
    print_result(document, _as_lines(document), as_json=as_json)


def _as_document(choice: "DataSelection", census: "Census", *, with_text: bool) -> dict[str, Any]:
    from rich.console import Console

    from peers.data.progress import show_progress

    accounting, trained, held_out = census.accounting, list[dict[str, Any]](), list[dict[str, Any]]()
    total = choice.size_bytes + sum(file.size_bytes for file in choice.held_out)
    with show_progress(Console(stderr=True), "reading the data", total) as progress:
        for files, described in ((choice.trained, trained), (choice.held_out, held_out)):
            reader = census if described is trained else replace(census, duplicates=None)
            for file in files:
                described.append(reader.describe(file, with_text=with_text))
                progress(file.size_bytes)
    if not any(file["text_bytes"] or file.get("conversations") for file in trained):
        raise _no_text(choice.trained, census)
    said = accounting.document
    return {
        "files": trained,
        "held_out": held_out,
        **said,
        "left_out": [accounting.entry(each) for each in choice.left_out],  # all of them, unlike other commands
        "hints": [*said["warnings"], *_warnings(choice)],
        "conversations_by_cause": dict(accounting.tally.counts),
        "total": {
            "files": len(trained),
            "bytes": choice.size_bytes,
            "documents": sum(file["documents"] for file in trained),
            "conversations": sum(file.get("conversations", 0) for file in trained),
            "text_bytes": sum(file["text_bytes"] for file in trained),
        },
    }


def _require_use_somewhere(choice: "DataSelection") -> None:
    """Refuses data that no run and no place would allow. A peer applies all rules, with its charter and passport."""
    of_each = [restrictions_of(file.dataset, choice.rules.isolation) for file in choice.trained]
    bound = join_all(of_each)
    if bound.residency == frozenset():
        homes = sorted({home for each in of_each for home in each.residency or ()})
        raise PolicyError(
            f"{' and '.join(homes)} data may be used at home only, so no peer may train on all of this: give each its "
            "own folder and peer",
            Reason.OUTSIDE_RESIDENCY,
        )
    if Privacy.ENCLAVE in bound.privacy:
        raise PolicyError(f"no run can give the protection {Privacy.ENCLAVE} yet", Reason.PRIVACY_MISSING)


def _warnings(choice: "DataSelection") -> list[str]:
    """Sentences on data that a peer would train on in vain, or in a country that does not exist."""
    datasets = {file.dataset.name: file.dataset for file in choice.trained}.values()
    said: list[str] = []
    for each in datasets:
        if each.residency not in all_codes() and restrictions_of(each, choice.rules.isolation).residency:
            meant = CODE_ALIASES.get(each.residency)
            said.append(f"{each.residency}, the residency of {each.name!r}, is no country's ISO 3166 code")
            said[-1] += f": write {meant}" if meant else ""
    closed = [each.name for each in datasets if each.label == "private"]
    if closed and all(each.privacy == Privacy.LICENCE for each in datasets):
        said.append(
            f"no update leaves this peer: {closed[0]!r} is private, and no data set here names a protection (privacy)"
        )
    return said


def _no_text(files: "Sequence[LabelledFile]", census: "Census") -> DataError:
    names = ", ".join(file.path.name for file in files[:_MAX_NAMED]) + (", ..." if len(files) > _MAX_NAMED else "")
    lack = f"a peer would have nothing to train on: there is no text in {names}"
    return DataError("; ".join([lack, *census.accounting.tally.lines, *census.accounting.remarks.lines]))


def _as_lines(document: dict[str, Any]) -> str:
    lines: list[str] = []
    for title, files in (("a peer trains on", document["files"]), ("and scores on", document["held_out"])):
        lines += [title] if files else []
        for file in files:
            size = f"{format_size(file['bytes'])}, {_documents(file)}"
            lines.append(f"  {file['path']}: {file['dataset']}, {file['label']}, {file['format']}, {size}")
    lines += ["it leaves out"] if document["left_out"] else []
    seen: Counter[str] = Counter()
    for each in document["left_out"]:
        seen[each["why"]] += 1
        if seen[each["why"]] <= _MAX_LISTED:
            lines.append(f"  {each['path']}: {each['why']}")
    lines += [f"  and {count - _MAX_LISTED:,} more: {why}" for why, count in seen.items() if count > _MAX_LISTED]
    total = document["total"]
    counts = f"{format_count(total['files'], 'file')}, {_documents(total)}"
    size = f", {format_size(total['text_bytes'])} of text" if total["text_bytes"] else ""  # shards have only tokens
    lines += [*document["hints"], counts + size]
    return "\n".join(map(printable, lines))


def _documents(counts: dict[str, Any]) -> str:
    """The numbers of plain documents and of conversations."""
    conversations = counts.get("conversations", 0)
    plain = counts["documents"] - conversations
    said = [format_count(plain, "document")] if plain or not conversations else []
    said += [format_count(conversations, "conversation")] if conversations else []
    said += [f"{counts['tokens']:,} tokens, {counts['answer_tokens']:,} in answers"] if "tokens" in counts else []
    return ", ".join(said)


def _print_text(files: "Sequence[LabelledFile]", census: "Census") -> None:
    """Prints the exact bytes that a trainer reads, or the turns. On a terminal, control characters become symbols."""
    from peers.data.gather import DataFile
    from peers.data.shards.chat_files import has_conversations

    is_terminal, is_empty = sys.stdout.isatty(), True
    try:
        for file in map(DataFile.of, files):
            if has_conversations(file):
                parts = (text.encode("utf-8", "replace") for text in census.texts(file))
            else:
                parts = (part for part, _ in census.parts(file))
            for part in parts:
                is_empty = is_empty and not part
                sys.stdout.buffer.write(part.decode().translate(_CONTROLS).encode() if is_terminal else part)
        sys.stdout.buffer.flush()
    except BrokenPipeError:  # the reader has seen enough, as `head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    if is_empty:
        raise _no_text(files, census)
