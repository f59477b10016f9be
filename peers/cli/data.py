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
_CONTROL_SYMBOLS = {
    **{code: chr(0x2400 + code) for code in range(32) if chr(code) not in "\n\t"},
    **dict.fromkeys(range(0x7F, 0xA0), "\ufffd"),
}
"""Maps control characters, which could move a terminal's cursor or worse, to visible symbols."""
_MAX_FILES_IN_ERROR = 3
_MAX_FILES_PER_REASON = 20
"""The number of files that are listed for each reason to leave them out."""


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
    selection = select_data(folder, policy)
    _require_usable_somewhere(selection)

    accounting = selection.for_peer()
    template = None
    if tokenizer is not None:
        check = ModelCheck(resolve(tokenizer, weights=False).folder)
        accounting.remarks.check = check
        template = check.template
    duplicates = Duplicates(accounting.remarks, [DataFile.of(file) for file in selection.evaluated])
    census = Census(accounting, template, sequence_length, duplicates)

    if text and not as_json:
        _print_text(selection.trained, census)
        accounting.print_notes()
        return
    report = _read_report(selection, census, with_text=text)
    print_result(report, _format_report(report), as_json=as_json)


def _read_report(selection: "DataSelection", census: "Census", *, with_text: bool) -> dict[str, Any]:
    """Read every file, and return what was found as fields for `--json`."""
    from rich.console import Console

    from peers.data.progress import show_progress

    trained: list[dict[str, Any]] = []
    held_out: list[dict[str, Any]] = []
    total_bytes = selection.size_bytes + sum(file.size_bytes for file in selection.evaluation_text)
    with show_progress(Console(stderr=True), "reading the data", total_bytes) as progress:
        for file in selection.trained:
            trained.append(census.describe(file, with_text=with_text))
            progress(file.size_bytes)

        held_out_census = replace(census, duplicates=None)  # Only training text is searched for duplicates.
        for file in selection.evaluation_text:
            held_out.append(held_out_census.describe(file, with_text=with_text))
            progress(file.size_bytes)

    if not any(file["text_bytes"] or file.get("conversations") for file in trained):
        raise _no_text_error(selection.trained, census)

    accounting = census.accounting
    common_fields = accounting.json_fields
    return {
        "files": trained,
        "held_out": held_out,
        **common_fields,
        "left_out": [accounting.entry(file) for file in selection.left_out],  # all of them, unlike other commands
        "hints": [*common_fields["warnings"], *_policy_warnings(selection)],
        "conversations_by_cause": dict(accounting.tally.counts),
        "total": {
            "files": len(trained),
            "bytes": selection.size_bytes,
            "documents": sum(file["documents"] for file in trained),
            "conversations": sum(file.get("conversations", 0) for file in trained),
            "text_bytes": sum(file["text_bytes"] for file in trained),
        },
    }


def _require_usable_somewhere(selection: "DataSelection") -> None:
    """Refuse data that no run and no country would allow. A peer checks more, since it has a charter and a passport."""
    per_file = [restrictions_of(file.dataset, selection.rules.isolation) for file in selection.trained]
    combined = join_all(per_file)
    # `residency` is the set of countries in which the data may be used, or None for anywhere. If it is empty, the files
    # have no country in common.
    if combined.residency == frozenset():
        countries: set[str] = set()
        for restrictions in per_file:
            countries.update(restrictions.residency or ())
        raise PolicyError(
            f"{' and '.join(sorted(countries))} data may be used at home only, so no peer may train on all of this: "
            "give each its own folder and peer",
            Reason.OUTSIDE_RESIDENCY,
        )
    if Privacy.ENCLAVE in combined.privacy:
        raise PolicyError(f"no run can give the protection {Privacy.ENCLAVE} yet", Reason.PRIVACY_MISSING)


def _policy_warnings(selection: "DataSelection") -> list[str]:
    """Return warnings about data that is bound to an unknown country, or that would be trained on in vain."""
    datasets = {file.dataset.name: file.dataset for file in selection.trained}.values()
    warnings: list[str] = []
    for dataset in datasets:
        if dataset.residency not in all_codes() and restrictions_of(dataset, selection.rules.isolation).residency:
            warning = f"{dataset.residency}, the residency of {dataset.name!r}, is no country's ISO 3166 code"
            likely_code = CODE_ALIASES.get(dataset.residency)
            warnings.append(f"{warning}: write {likely_code}" if likely_code else warning)

    private = [dataset.name for dataset in datasets if dataset.label == "private"]
    if private and all(dataset.privacy == Privacy.LICENCE for dataset in datasets):  # the tier without any protection
        warnings.append(
            f"no update leaves this peer: {private[0]!r} is private, and no data set here names a protection (privacy)"
        )
    return warnings


def _no_text_error(files: "Sequence[LabelledFile]", census: "Census") -> DataError:
    names = ", ".join(file.path.name for file in files[:_MAX_FILES_IN_ERROR])
    if len(files) > _MAX_FILES_IN_ERROR:
        names += ", ..."
    cause = f"a peer would have nothing to train on: there is no text in {names}"
    return DataError("; ".join([cause, *census.accounting.tally.lines, *census.accounting.remarks.lines]))


def _format_report(report: dict[str, Any]) -> str:
    """Return the result of `_read_report` as text for people."""
    lines: list[str] = []
    for title, files in (("a peer trains on", report["files"]), ("and scores on", report["held_out"])):
        if files:
            lines.append(title)
        for file in files:
            size = f"{format_size(file['bytes'])}, {_format_counts(file)}"
            lines.append(f"  {file['path']}: {file['dataset']}, {file['label']}, {file['format']}, {size}")

    if report["left_out"]:
        lines.append("it leaves out")
    files_by_reason: Counter[str] = Counter()
    for file in report["left_out"]:
        files_by_reason[file["why"]] += 1
        if files_by_reason[file["why"]] <= _MAX_FILES_PER_REASON:
            lines.append(f"  {file['path']}: {file['why']}")
    for reason, count in files_by_reason.items():
        if count > _MAX_FILES_PER_REASON:
            lines.append(f"  and {count - _MAX_FILES_PER_REASON:,} more: {reason}")

    total = report["total"]
    summary = f"{format_count(total['files'], 'file')}, {_format_counts(total)}"
    if total["text_bytes"]:  # Shards have only tokens.
        summary += f", {format_size(total['text_bytes'])} of text"
    lines += [*report["hints"], summary]
    return "\n".join(map(printable, lines))


def _format_counts(counts: dict[str, Any]) -> str:
    """Format the numbers of plain documents, conversations and tokens, as far as there are any."""
    conversations = counts.get("conversations", 0)
    plain_documents = counts["documents"] - conversations
    parts: list[str] = []
    if plain_documents or not conversations:
        parts.append(format_count(plain_documents, "document"))
    if conversations:
        parts.append(format_count(conversations, "conversation"))
    if "tokens" in counts:
        parts.append(f"{counts['tokens']:,} tokens, {counts['answer_tokens']:,} in answers")
    return ", ".join(parts)


def _print_text(files: "Sequence[LabelledFile]", census: "Census") -> None:
    """Print the exact bytes that a trainer reads, or the turns. On a terminal, control characters become symbols."""
    from peers.data.gather import DataFile
    from peers.data.shards.chat_files import has_conversations

    is_terminal = sys.stdout.isatty()
    is_empty = True
    try:
        for file in map(DataFile.of, files):
            if has_conversations(file):
                parts = (text.encode("utf-8", "replace") for text in census.texts(file))
            else:
                parts = (part for part, _ in census.parts(file))
            for part in parts:
                if part:
                    is_empty = False
                sys.stdout.buffer.write(part.decode().translate(_CONTROL_SYMBOLS).encode() if is_terminal else part)
        sys.stdout.buffer.flush()
    except BrokenPipeError:  # the reader has seen enough, as `head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    if is_empty:
        raise _no_text_error(files, census)
