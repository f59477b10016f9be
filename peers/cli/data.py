"""`tapestry data`: shows how a peer would use a data folder, before it takes part in a run."""

import os
import sys
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from peers.cli.output import JsonFlag, print_message, print_result
from peers.terminal.figures import format_count, format_size
from swarm.charter.countries import CODE_ALIASES, all_codes
from swarm.errors import DataError, PolicyError, UsageError
from swarm.sovereignty.files.data_folder import LeftOut
from swarm.sovereignty.files.formats import format_of
from swarm.sovereignty.lattice import join_all, restrictions_of
from swarm.sovereignty.policy import POLICY_NAME, POLICY_VERSION, Policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy
from swarm.text.escaping import printable

if TYPE_CHECKING:
    from peers.data.chat_census import Census
    from peers.data.choice import DataSelection
    from peers.data.gather import DataFile
    from peers.data.preview import Preview
    from peers.data.unreadable import UnreadableFiles
    from swarm.sovereignty.files.labelling import LabelledFile

app = typer.Typer(description="See what a peer would train on, before it does.")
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
    folder: Annotated[
        Path, typer.Argument(description="Data folder, as for `tapestry join --data`, or a file to print.")
    ],
    policy: Annotated[
        Path | None, typer.Option(description="Policy file that labels the data, instead of the folder's.")
    ] = None,
    text: Annotated[bool, typer.Option("--text", description="Print the text itself, as a trainer gets it.")] = False,
    file: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH", description="Print the text of only this file of the folder, even if it is left out."
        ),
    ] = None,
    tokenizer: Annotated[
        Path | None,
        typer.Option(
            metavar="MODEL", description="Try conversations with this model's chat template: a folder or an id."
        ),
    ] = None,
    sequence_length: Annotated[
        int | None,
        typer.Option(metavar="N", ge=1, description="With --tokenizer: count conversations beyond this context."),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Show file by file what a peer would train on, and what is left out and why. Reads every file to its end.

    Exit 1 with the cause if a peer would refuse the folder. All unreadable documents are named at once. A folder
    without a policy is described as the suggested policy would have it.
    """
    from peers.data.chat_census import Census
    from peers.data.choice import select_data
    from peers.data.preview import find_preview

    if sequence_length is not None and tokenizer is None:
        raise UsageError("--sequence-length counts tokens: name the run's model with --tokenizer")
    if file is not None or folder.is_file():
        preview = find_preview(folder, file, policy)
        census = _with_model(Census(preview.accounting), tokenizer, sequence_length)
        _show_preview(preview, census, as_json=as_json)
        return

    def show(selection: "DataSelection") -> None:
        census = _with_model(Census(selection.for_peer()), tokenizer, sequence_length)
        _show_folder(selection, census, with_text=text, as_json=as_json)

    if policy is None and folder.is_dir() and not (folder / POLICY_NAME).exists():
        _show_unlabelled(folder, show)
    selection = select_data(folder, policy)
    _require_usable_somewhere(selection)
    show(selection)


def _show_unlabelled(folder: Path, show: "Callable[[DataSelection], None]") -> NoReturn:
    """Show a folder under the suggested policy, and then raise the error that asks the user to save that policy."""
    from peers.data.choice import select_by_policy
    from peers.data.new_policy import format_policy
    from peers.data.policy_help import missing_policy_error, suggested_datasets

    datasets = suggested_datasets(folder, None)
    suggested = Policy(version=POLICY_VERSION, datasets=tuple(datasets), origin="the policy below")
    try:
        show(select_by_policy(folder, suggested))
    except DataError as error:
        for line in "\n".join((*getattr(error, "__notes__", ()), str(error))).splitlines():
            print_message(line)
    raise missing_policy_error(folder, format_policy(datasets).rstrip())


def _show_folder(selection: "DataSelection", census: "Census", *, with_text: bool, as_json: bool) -> None:
    """Read all files, and print their report or their text. Raise DataError afterwards if any cannot be read."""
    from peers.data.duplicates import Duplicates
    from peers.data.gather import DataFile
    from peers.data.read_ahead import ReadAhead
    from peers.data.unreadable import UnreadableFiles

    remarks = census.accounting.remarks
    unreadable = UnreadableFiles(selection)
    remarks.on_unreadable = unreadable.add
    duplicates = Duplicates(remarks, [DataFile.of(file) for file in selection.evaluated])

    with ReadAhead(map(DataFile.of, (*selection.trained, *selection.evaluation_text))) as ahead:
        census = replace(census, duplicates=duplicates, read=ahead.parts_of)
        if with_text and not as_json:
            _print_texts(selection, census, unreadable)
        else:
            report = _read_report(selection, census, unreadable, with_text=with_text)
            print_result(report, _format_report(report), as_json=as_json)
    unreadable.raise_if_any()


def _with_model(census: "Census", tokenizer: Path | None, sequence_length: int | None) -> "Census":
    """Return a census that tries conversations with the chat template of a model, if one is named."""
    from peers.data.chat import ModelCheck
    from peers.models.locate import resolve

    if tokenizer is None:
        return census
    check = ModelCheck(resolve(tokenizer, weights=False).folder)
    census.accounting.remarks.check = check
    return replace(census, template=check.template, sequence_length=sequence_length)


def _show_preview(preview: "Preview", census: "Census", *, as_json: bool) -> None:
    """Print the text of one file, and on stderr what a peer does with it and what it lacks."""
    from peers.documents.remarks import Unreadable, UnreadableError

    unreadable: list[Unreadable] = []
    remarks = census.accounting.remarks
    remarks.on_unreadable = unreadable.append  # the other mails of a mailbox are still printed
    if as_json:
        counts = census.count(preview.file, with_text=True)
        warnings = [*census.accounting.json_fields["warnings"], *map(printable, map(str, unreadable))]
        print_result({"path": preview.path, "use": preview.use, **counts, "warnings": warnings}, "", as_json=True)
    else:
        with _until_reader_stops():
            _print_text(preview.file, census)
        print_message(f"{preview.path}: {preview.use}")
        census.accounting.print_notes()

    if unreadable:
        error = UnreadableError(unreadable[-1])
        for document in unreadable[:-1]:
            error.add_note(printable(str(document)))
        raise error


def _read_report(
    selection: "DataSelection", census: "Census", unreadable: "UnreadableFiles", *, with_text: bool
) -> dict[str, Any]:
    """Read every file, and return what was found as fields for `--json`."""
    from rich.console import Console

    from peers.data.figures import NO_PROSE_CAUSE
    from peers.data.gather import DataFile
    from peers.data.progress import show_progress
    from peers.documents.remarks import NO_PROSE

    left_out = list(selection.left_out)
    total_bytes = selection.size_bytes + sum(file.size_bytes for file in selection.evaluation_text)
    with show_progress(Console(stderr=True), "reading the data", total_bytes) as progress:

        def describe_readable(files: "Sequence[LabelledFile]", census: "Census") -> list[dict[str, Any]]:
            entries: list[dict[str, Any]] = []
            for file in files:
                with unreadable.noting_errors(file):
                    entry = census.describe(file, with_text=with_text)
                    # A spreadsheet shows only after its conversion that it is no prose.
                    if NO_PROSE in census.accounting.remarks.counts_in(DataFile.of(file).name):
                        left_out.append(LeftOut(file.path, NO_PROSE_CAUSE))
                    elif not unreadable.has(file):
                        entries.append(entry)
                progress(file.size_bytes)
            return entries

        trained = describe_readable(selection.trained, census)
        # Only training text is searched for duplicates.
        held_out = describe_readable(selection.evaluation_text, replace(census, duplicates=None))

    has_text = any(file["text_bytes"] or file.get("conversations") for file in trained)
    if not has_text and not unreadable.entries:
        raise _no_text_error(selection.trained, census)

    left_out.sort(key=lambda file: file.path.parts)
    accounting = replace(census.accounting, left_out=left_out)
    common_fields = accounting.json_fields
    return {
        "files": trained,
        "held_out": held_out,
        **common_fields,
        "left_out": [accounting.entry(file) for file in left_out],  # all of them, unlike other commands
        "unreadable": unreadable.entries,
        "exclude": unreadable.exclusions,
        "hints": [*common_fields["warnings"], *_policy_warnings(selection)],
        "conversations_by_cause": dict(accounting.tally.counts),
        "total": {
            "files": len(trained),
            "bytes": sum(file["bytes"] for file in trained),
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
    from peers.data.policy_help import UNKNOWN_RESIDENCY

    datasets = {file.dataset.name: file.dataset for file in selection.trained}.values()
    warnings: list[str] = []
    for dataset in datasets:
        is_unknown = dataset.residency not in (*all_codes(), UNKNOWN_RESIDENCY)
        if is_unknown and restrictions_of(dataset, selection.rules.isolation).residency:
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
            # The summary of a remark names only the first files, but the owner has to check each document.
            file_format = format_of(file["path"])
            if file_format is not None and file_format.is_document:
                lines += [f"    {remark['what']}: {remark['count']:,}" for remark in file["remarks"]]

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


def _print_texts(selection: "DataSelection", census: "Census", unreadable: "UnreadableFiles") -> None:
    """Print the text of all training files. On a terminal, each file's name comes before it, on stderr."""
    from peers.data.accounting import relative_name
    from peers.data.gather import DataFile

    has_text = False
    with _until_reader_stops():
        for file in selection.trained:
            if sys.stdout.isatty():
                print_message(f"==> {relative_name(selection.folder, file.path)} <==")
            with unreadable.noting_errors(file):
                has_text |= _print_text(DataFile.of(file), census)
        if not has_text and not unreadable.entries:
            raise _no_text_error(selection.trained, census)
    census.accounting.print_notes()


def _print_text(file: "DataFile", census: "Census") -> bool:
    """Print the exact bytes that a trainer reads, or the turns, and return whether there are any.

    On a terminal, control characters become symbols.
    """
    from peers.data.shards.chat_files import has_conversations

    if has_conversations(file):
        parts = (text.encode("utf-8", "replace") for text in census.texts(file))
    else:
        parts = (part for part, _ in census.parts(file))

    is_terminal = sys.stdout.isatty()
    has_text = False
    for part in parts:
        has_text |= bool(part)
        sys.stdout.buffer.write(part.decode().translate(_CONTROL_SYMBOLS).encode() if is_terminal else part)
    sys.stdout.buffer.flush()
    return has_text


@contextmanager
def _until_reader_stops() -> Generator[None]:
    """End the block quietly if the reader of stdout has seen enough, as `head` does."""
    try:
        yield
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
