"""`tapestry data`: shows how a peer would use a data folder, before it takes part in a run."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from peers.cli.output import JsonFlag, show
from peers.terminal.figures import in_bytes
from swarm.errors import DataError, PolicyError
from swarm.printable import printable

if TYPE_CHECKING:
    from peers.data.choice import Choice
    from swarm.sovereignty.labelling import LabelledFile

app = typer.Typer(help="See what a peer would train on, before it does.")
_CONTROLS = {
    **{code: chr(0x2400 + code) for code in range(32) if chr(code) not in "\n\t"},
    **dict.fromkeys(range(0x7F, 0xA0), "\ufffd"),
}
"""Control characters, which could move a terminal's cursor or worse, as symbols."""
_MOST_NAMED = 3


@app.callback()
def _root() -> None:  # pyright: ignore[reportUnusedFunction]
    """See what a peer would train on, before it does."""


@app.command("show")
def show_data(
    folder: Annotated[Path, typer.Argument(help="Data folder, as for `tapestry peer --data`.")],
    policy: Annotated[
        Path | None, typer.Option(help="Policy file that labels the data, instead of the folder's.")
    ] = None,
    text: Annotated[bool, typer.Option("--text", help="Print the text itself, as a trainer gets it.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Show file by file what a peer would train on, and what is left out and why. Reads every file to its end.

    Exit 1 with the cause if a peer would refuse the folder.
    """
    from peers.data.choice import choose
    from peers.data.policy_help import require_policy

    require_policy(folder, policy)
    choice = choose(folder, policy)
    _require_use_somewhere(choice)
    if text and not as_json:
        _print_text(choice.trained)
        return
    document = _as_document(folder, choice, with_text=text)
    show(document, _as_lines(document), as_json=as_json)


def _as_document(folder: Path, choice: "Choice", *, with_text: bool) -> dict[str, Any]:
    from rich.console import Console

    from peers.data.progress import shown_progress

    total = choice.size_bytes + sum(file.size_bytes for file in choice.held_out)
    with shown_progress(Console(stderr=True), "reading the data", total) as progress:

        def described(files: "Sequence[LabelledFile]") -> list[dict[str, Any]]:
            found: list[dict[str, Any]] = []
            for file in files:
                found.append(_describe(folder, file, with_text=with_text))
                progress(file.size_bytes)
            return found

        trained, held_out = described(choice.trained), described(choice.held_out)
    if not any(file["text_bytes"] for file in trained):
        raise _no_text(choice.trained)
    return {
        "files": trained,
        "held_out": held_out,
        "left_out": [{"path": _below(folder, each.path), "why": each.why} for each in choice.left_out],
        "hints": [*choice.hints, *_warnings(choice)],
        "total": {
            "files": len(trained),
            "bytes": choice.size_bytes,
            "documents": sum(file["documents"] for file in trained),
            "text_bytes": sum(file["text_bytes"] for file in trained),
        },
    }


def _require_use_somewhere(choice: "Choice") -> None:
    """Refuses data that no run and no place would allow. A peer applies all rules, with its charter and passport."""
    from swarm.sovereignty.lattice import join_all, restrictions_of
    from swarm.sovereignty.reasons import Reason
    from swarm.sovereignty.uses import Privacy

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


def _warnings(choice: "Choice") -> list[str]:
    """Sentences on data that a peer would train on in vain, or only in a country that does not exist."""
    from peers.cli.arguments import TAKEN_FOR_CODES
    from peers.founding.world import CODES
    from swarm.sovereignty.lattice import restrictions_of
    from swarm.sovereignty.uses import Privacy

    datasets = {file.dataset.name: file.dataset for file in choice.trained}.values()
    said: list[str] = []
    for each in datasets:
        if each.residency not in CODES and restrictions_of(each, choice.rules.isolation).residency:
            meant = TAKEN_FOR_CODES.get(each.residency)
            said.append(f"{each.residency}, the residency of {each.name!r}, is no country's ISO 3166 code")
            said[-1] += f": write {meant}" if meant else ""
    closed = [each.name for each in datasets if each.label == "private"]
    if closed and all(each.privacy == Privacy.LICENCE for each in datasets):
        said.append(
            f"no update leaves this peer: {closed[0]!r} is private, and no data set here names a protection (privacy)"
        )
    return said


def _no_text(files: "Sequence[LabelledFile]") -> DataError:
    names = ", ".join(file.path.name for file in files[:_MOST_NAMED]) + (", ..." if len(files) > _MOST_NAMED else "")
    return DataError(f"a peer would have nothing to train on: there is no text in {names}")


def _describe(folder: Path, file: "LabelledFile", *, with_text: bool) -> dict[str, Any]:
    from peers.data.gather import DataFile, parts_of
    from swarm.sovereignty.formats import format_of

    documents = text_bytes = 0
    kept: list[bytes] = []
    for part, ends_document in parts_of(DataFile.of(file)):
        documents += ends_document
        text_bytes += len(part)
        if with_text:
            kept.append(part)
    form = format_of(file.path.name)
    assert form is not None, "only data files have labels"
    return {
        "path": _below(folder, file.path),
        "dataset": file.dataset.name,
        "label": file.dataset.label.value,
        "format": f"{form.kind.value}, {form.packed}" if form.packed else form.kind.value,
        "bytes": file.size_bytes,
        "documents": documents,
        "text_bytes": text_bytes,
    } | ({"text": b"".join(kept).decode()} if with_text else {})


def _below(folder: Path, path: Path) -> str:
    """A path below the folder as text, also if its bytes are not UTF-8."""
    return os.fsencode(path.relative_to(folder)).decode("utf-8", "backslashreplace")


def _as_lines(document: dict[str, Any]) -> str:
    lines: list[str] = []
    for title, files in (("a peer trains on", document["files"]), ("and scores on", document["held_out"])):
        if files:
            lines += [title, *(_as_line(file) for file in files)]
    if document["left_out"]:
        lines += ["it leaves out", *(f"  {each['path']}: {each['why']}" for each in document["left_out"])]
    total = document["total"]
    counts = f"{_count(total['files'], 'file')}, {_count(total['documents'], 'document')}"
    lines += [*document["hints"], f"{counts}, {in_bytes(total['text_bytes'])} of text"]
    return "\n".join(map(printable, lines))


def _as_line(file: dict[str, Any]) -> str:
    size = f"{in_bytes(file['bytes'])}, {_count(file['documents'], 'document')}"
    return f"  {file['path']}: {file['dataset']}, {file['label']}, {file['format']}, {size}"


def _count(number: int, of: str) -> str:
    return f"{number:,} {of}" if number == 1 else f"{number:,} {of}s"


def _print_text(files: "Sequence[LabelledFile]") -> None:
    """Prints the exact bytes that a trainer reads. On a terminal, control characters become symbols."""
    from peers.data.gather import DataFile, parts_of

    is_terminal, is_empty = sys.stdout.isatty(), True
    try:
        for file in files:
            for part, _ in parts_of(DataFile.of(file)):
                is_empty = is_empty and not part
                sys.stdout.buffer.write(part.decode().translate(_CONTROLS).encode() if is_terminal else part)
        sys.stdout.buffer.flush()
    except BrokenPipeError:  # the reader has seen enough, as `head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    if is_empty:
        raise _no_text(files)
