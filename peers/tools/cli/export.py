"""`tapestry export`: writes the Shared Base as a model folder, while the run goes on."""

import sys
from pathlib import Path
from typing import Annotated

import typer

from peers.cli import arguments
from peers.cli.long_work import Doing, ended_by_signals
from peers.cli.output import JsonFlag, show
from swarm.errors import StateError, UsageError
from swarm.printable import printable

SourceOrModel = Annotated[
    str,
    typer.Argument(metavar="SOURCE_OR_MODEL", help="A state folder, an invite, a model folder or a Hugging Face id."),
]
Round = Annotated[
    int | None, typer.Option("--round", min=0, metavar="N", help="The model after this round; the newest if left out.")
]
MemberKey = Annotated[
    Path | None, typer.Option(metavar="KEY", help="A member's key file, such as the founder's, for a members' run.")
]


class Warnings:
    """Prints warnings on stderr, and keeps them for the JSON document."""

    def __init__(self) -> None:
        self.given: list[str] = []

    def __call__(self, text: str) -> None:
        self.given.append(text)
        print(printable(text), file=sys.stderr, flush=True)


def export(
    source: Annotated[str, typer.Argument(help="A peer's state folder (the peer may be running), or an invite.")],
    out: Annotated[Path, typer.Option(metavar="DIR", help="Folder to make; must not exist yet.")],
    round_number: Round = None,
    form: Annotated[
        str, typer.Option("--format", help="hf for transformers, gguf for llama.cpp, or peft for an adapter alone.")
    ] = "hf",
    dtype: Annotated[str, typer.Option(help="original (that of the adopted model), or float32.")] = "original",
    identity: MemberKey = None,
    as_json: JsonFlag = False,
) -> None:
    """Take the model home: weights, tokenizer, licence and a model card, verified from the charter on.

    The run goes on meanwhile. With an invite this machine only downloads; it does not train.
    In an adapter run, hf and gguf have the adapter merged into the frozen weights.
    """
    arguments.one_of(form, ["hf", "gguf", "peft"], "--format")
    arguments.one_of(dtype, ["original", "float32"], "--dtype")
    arguments.new_file(out)

    from peers.machine.scratch import hidden_beside
    from peers.terminal.figures import in_bytes
    from peers.tools.export.source import BaseFetcher, read_source
    from peers.tools.export.write import Export

    found = read_source(source)
    if found is None:
        raise UsageError(
            f"{source} is neither a peer's state folder nor an invite: give the folder with the peer's charter.toml, "
            "or the word that `tapestry bootstrap` printed"
        )
    wanted, warn = Export(out=out, form=form, dtype=dtype), Warnings()
    try:
        with ended_by_signals(), wanted.disk_errors(), Doing() as doing, hidden_beside(out, "tapestry export") as new:
            fetcher = BaseFetcher(scratch=new, identity=identity, say=doing.say, warn=warn, check=wanted.check)
            verified = fetcher.base(found, round_number)
            if form != "peft":
                fetcher.frozen(found, verified)
            wanted.check(verified.run)  # again: the base may lie on this disk by now
            wanted.write(verified, new, doing.say)
    except KeyboardInterrupt:
        if out.exists():
            raise
        raise StateError(f"interrupted, and {out} was not written: the same command begins again") from None
    run, mark = verified.run, verified.mark
    sizes = {str(path.relative_to(out)): path.stat().st_size for path in sorted(out.rglob("*")) if path.is_file()}
    document = {
        "folder": str(out),
        "format": form,
        "dtype": wanted.dtype_of(run),
        "run_id": run.id,
        "round": mark.round,
        "state_digest": mark.state_digest.hex(),
        "origin": run.charter.model.origin,
        "licence": run.charter.model.licence,
        "files": list(sizes),
        "bytes": sum(sizes.values()),
        "warnings": warn.given,
    }
    path = out / next((name for name in sizes if name.endswith(".gguf")), "")
    size = f"{wanted.dtype_of(run)}, {in_bytes(sum(sizes.values()))}"
    text = f"round {mark.round} of run {run.charter.run.name} is verified and written to {path} ({size})"
    show(document, printable(text), as_json=as_json)
