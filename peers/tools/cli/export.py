"""`tapestry export` writes the Shared Base as a model folder, and `tapestry sample` lets a model write text."""

import io
import math
import re
import secrets
import signal
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from peers.cli import arguments
from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import JsonFlag, print_message, print_result
from peers.machine.scratch import hidden_beside, temporary_folder
from peers.terminal.figures import format_size
from swarm import events
from swarm.errors import StateError, UsageError
from swarm.text.escaping import printable, shell_word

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
_NO_TOWER = (
    "this is only the language model, with other tensor names than the original, because the run has not kept the "
    "vision tower. Load it with AutoModelForCausalLM"
)
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Characters with which a stranger's model could steer a terminal."""


class Warnings:
    """Prints warnings on stderr, and keeps them for the JSON document."""

    def __init__(self) -> None:
        self.given: list[str] = []

    def __call__(self, text: str) -> None:
        self.given.append(text)
        print_message(text)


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
    arguments.parse_choice(form, ["hf", "gguf", "peft"], "--format")
    arguments.parse_choice(dtype, ["original", "float32"], "--dtype")
    arguments.require_new_file(out)

    from peers.models.vision_tower import is_tower_missing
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
        with (
            interrupt_on_signals(),
            wanted.disk_errors(),
            ProgressReporter() as doing,
            hidden_beside(out, "tapestry export") as new,
        ):
            fetcher = BaseFetcher(scratch=new, identity=identity, say=doing.report, warn=warn, check=wanted.check)
            verified = fetcher.base(found, round_number)
            if form != "peft":
                fetcher.frozen(found, verified)
            wanted.check(verified.run)  # again: the base may lie on this disk by now
            wanted.write(verified, new, doing.report)
    except KeyboardInterrupt:
        if out.exists():
            raise
        raise StateError(f"interrupted, and {out} was not written: the same command begins again") from None
    run, mark = verified.run, verified.mark
    if is_tower_missing(run.charter.model.config_json, out):
        warn(_NO_TOWER)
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
    size = f"{wanted.dtype_of(run)}, {format_size(sum(sizes.values()))}"
    text = f"round {mark.round} of run {run.charter.run.name} is verified and written to {path} ({size})"
    if form == "peft":
        text += ". Load it as its README.md shows: peft does not read an adapter's stop tokens by itself"
    print_result(document, printable(text), as_json=as_json)


def final_model(state: Path, ended: events.RunEnded) -> tuple[Path, str]:
    """The last step of a peer whose run has ended. Returns the model's folder and a sentence. Raises StateError."""
    from peers.models.files import ADAPTER_NAME
    from peers.models.vision_tower import is_tower_missing
    from peers.tools.export.write import export_final
    from peers.tools.lineage.history import read_run

    signal.signal(signal.SIGINT, signal.default_int_handler)  # the peer that took Ctrl+C has ended
    with interrupt_on_signals(), ProgressReporter() as doing:
        folder = export_final(state, doing.report)
    which = "the final model" if ended.is_final else "this peer's newest model"
    told = f"{which}, of round {ended.round}, is verified and written to {folder}"
    if (folder / ADAPTER_NAME).exists():
        told += f". It is an adapter: `tapestry export {shell_word(state)} --out DIR` writes the merged model"
    if is_tower_missing(read_run(state, None).charter.model.config_json, folder):
        told += f"; {_NO_TOWER}"
    return folder, told


def sample(
    model: SourceOrModel,
    prompt: Annotated[str, typer.Argument(help="The beginning of a text, or a question for a chat model.")],
    chat: Annotated[
        bool | None,
        typer.Option("--chat/--plain", help="Answer by the chat template, or continue; chat if the model has one."),
    ] = None,
    max_tokens: Annotated[int, typer.Option(min=1, metavar="N", help="Write at most so many tokens.")] = 128,
    temperature: Annotated[
        float | None, typer.Option(min=0, metavar="T", help="Draw tokens at this temperature; else as the model says.")
    ] = None,
    greedy: Annotated[bool, typer.Option("--greedy", help="Always take the likeliest token.")] = False,
    seed: Annotated[
        int | None, typer.Option(min=0, max=2**63 - 1, metavar="N", help="The same seed draws the same text.")
    ] = None,
    round_number: Round = None,
    identity: MemberKey = None,
    as_json: JsonFlag = False,
) -> None:
    """Let a run's model, or any other, write text with its own generation settings."""
    if greedy and temperature:
        raise UsageError("--greedy draws nothing: leave it or --temperature out")
    if not math.isfinite(temperature or 0):
        raise UsageError("--temperature must be a number, such as 0.7")
    if re.search("[\ud800-\udfff]", prompt):
        raise UsageError("the prompt is not UTF-8 text: set the terminal to UTF-8")
    seed, warn = secrets.randbits(32) if seed is None else seed, Warnings()

    with interrupt_on_signals(), ProgressReporter() as doing, temporary_folder("tapestry-sample-") as scratch:
        from peers.tools.export.loading import open_model
        from peers.tools.export.sampling import Sampling, write_text
        from peers.tools.export.source import BaseFetcher

        fetcher = BaseFetcher(scratch=Path(scratch), identity=identity, say=doing.report, warn=warn)
        opened = open_model(model, round_number, fetcher)
        doing.report(f"writing up to {max_tokens:,} tokens")
        sampling = Sampling(chat=chat, temperature=0 if greedy else temperature, max_tokens=max_tokens, seed=seed)
        made = write_text(opened, prompt, sampling)
    document = {
        "prompt": prompt,
        **asdict(made),
        "seed": seed,
        "run_id": None if opened.run is None else opened.run.id,
        "round": opened.round,
        "warnings": warn.given,
    }
    if isinstance(sys.stdout, io.TextIOWrapper):  # a model may write characters that the locale lacks
        sys.stdout.reconfigure(encoding="utf-8" if as_json else None, errors="replace")
    print_result(document, _CONTROL.sub("?", made.text if made.chat else prompt + made.text), as_json=as_json)
