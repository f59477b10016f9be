"""`tapestry export` writes a run's model, a build or a model folder in a format, and `tapestry sample` tries it."""

import io
import math
import os
import re
import secrets
import signal
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from peers.cli import arguments
from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import JsonFlag, print_message, print_result
from peers.machine.scratch import hidden_beside, temporary_folder
from peers.terminal.figures import format_size
from swarm import events
from swarm.errors import StateError, UsageError
from swarm.text.escaping import printable, shell_word

if TYPE_CHECKING:
    from peers.tools.export.best_round import BestChoice, RoundChoice
    from peers.tools.export.local_model import LocalModel
    from peers.tools.export.write import Export
    from peers.tools.lineage.base import VerifiedBase
    from swarm.net.invite import Invite


def _parse_round(text: str) -> "RoundChoice":
    if text == "best":
        return "best"
    with suppress(ValueError):
        if int(text) >= 0:
            return int(text)
    raise typer.BadParameter(f"{text!r} is neither a round's number nor 'best'")


DeviceOption = Annotated[
    Literal["auto", "cpu", "cuda", "mps", "xpu"],
    typer.Option(description="auto takes the accelerator, if there is one and the model fits."),
]
SourceOrModel = Annotated[
    str,
    typer.Argument(
        metavar="SOURCE_OR_MODEL",
        description="A state folder, an invite or address, a build, a model folder or a Hugging Face id.",
    ),
]
Round = Annotated[
    Any,  # This is a `RoundChoice`, but Typer takes no unions.
    typer.Option(
        "--round",
        parser=_parse_round,
        metavar="N",
        description="The model after this round, or 'best' for the one with the best scores; the newest if left out.",
    ),
]
MemberKey = Annotated[
    Path | None,
    typer.Option(metavar="KEY", description="A member's key file, such as the founder's, for a members' run."),
]
_NO_TOWER = (
    "this is only the language model, with other tensor names than the original, because the run has not kept the "
    "vision tower. Load it with AutoModelForCausalLM"
)
"""The warning for a model that also read images originally, but whose image encoder is not part of the run."""
_CONTROL_CHARACTERS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""The characters with which a stranger's model could steer a terminal."""
_SURROGATES = re.compile("[\ud800-\udfff]")
"""What Python makes of the bytes in an argument that are not valid UTF-8."""


class Warnings:
    """A function that prints warnings on stderr, and keeps them for the JSON document."""

    def __init__(self) -> None:
        self.messages: list[str] = []

    def __call__(self, text: str) -> None:
        self.messages.append(text)
        print_message(text)


def export(
    source: Annotated[
        str,
        typer.Argument(
            description="A peer's state folder (the peer may be running), an invite, a build or a model folder."
        ),
    ],
    out: Annotated[Path, typer.Option(metavar="DIR", description="Folder to make; must not exist yet.")],
    round_number: Round = None,
    form: Annotated[
        str,
        typer.Option(
            "--format", description="hf for transformers, gguf for llama.cpp and Ollama, or peft for an adapter."
        ),
    ] = "hf",
    dtype: Annotated[
        str, typer.Option(description="original (that of the adopted model, build or folder), or float32.")
    ] = "original",
    identity: MemberKey = None,
    as_json: JsonFlag = False,
) -> None:
    """Take the model home: weights, tokenizer, licence and a model card.

    A run's model is verified from the charter on, and the run continues meanwhile.
    With an invite this machine only downloads; it does not train.
    In an adapter run, hf and gguf have the adapter merged into the frozen weights.
    """
    arguments.parse_choice(form, ["hf", "gguf", "peft"], "--format")
    arguments.parse_choice(dtype, ["original", "float32"], "--dtype")
    arguments.require_new_file(out)

    from peers.tools.export.source import read_source
    from peers.tools.export.write import Export

    request = Export(out=out, form=form, dtype=dtype)
    origin = read_source(source)
    if origin is not None:
        _export_run(origin, round_number, identity, request, as_json=as_json)
        return
    if not os.path.isdir(source):  # noqa: PTH112 - unlike `Path`, this treats a name that is too long as missing
        raise UsageError(
            f"{source} is neither a peer's state folder nor an invite, a build or a model folder: give a folder that "
            "exists, the invite that `tapestry bootstrap` printed, or its server's HOST:PORT"
        )
    for option, value in (("--round", round_number), ("--identity", identity)):
        if value is not None:
            raise UsageError(f"{option} is for a state folder or an invite, and {source} is neither: leave it out")
    _export_folder(Path(source), request, as_json=as_json)


@contextmanager
def _writing(request: "Export") -> Generator[tuple[Path, ProgressReporter]]:
    """Provide a scratch folder and a progress reporter for an export, and explain a full disk or an interruption."""
    out = request.out
    try:
        with (
            interrupt_on_signals(),
            request.disk_errors(),
            ProgressReporter() as progress,
            hidden_beside(out, "tapestry export") as scratch,
        ):
            yield scratch, progress
    except KeyboardInterrupt:
        if out.exists():
            raise
        raise StateError(f"interrupted, and {out} was not written: the same command begins again") from None


def _export_run(
    origin: "Path | Invite", round_number: "RoundChoice", identity: Path | None, request: "Export", *, as_json: bool
) -> None:
    from peers.models.vision_tower import is_tower_missing
    from peers.tools.export.best_round import better_round_hint, choose_best
    from peers.tools.export.source import BaseFetcher
    from swarm.node.lifecycle.export_log import log_export

    best = None
    if round_number == "best":
        best = choose_best(origin)
        round_number = best.round

    warn = Warnings()
    with _writing(request) as (scratch, progress):
        fetcher = BaseFetcher(
            scratch=scratch, identity=identity, report=progress.report, warn=warn, check=request.check
        )
        verified = fetcher.get_base(origin, round_number)
        if request.form != "peft":
            fetcher.get_frozen_weights(origin, verified)
        request.check(verified.run)  # again, because the download may have used up space on this disk
        for warning in request.write(verified, scratch, progress.report):
            warn(warning)
    log_export(verified.run.id, request.out, [(verified.position.round, verified.position.state_digest.hex())])

    if is_tower_missing(verified.run.charter.model.config_json, request.out):
        warn(_NO_TOWER)
    if round_number is None and isinstance(origin, Path):
        for line in better_round_hint(origin, verified.position.round):
            warn(line)
    _print_export(request, verified, best, warn.messages, as_json=as_json)


def _export_folder(source: Path, request: "Export", *, as_json: bool) -> None:
    from peers.provenance.subjects import STATEMENT_NAME
    from peers.tools.build.withdrawals import log_build
    from peers.tools.export.local_export import check_destination, export_local_model
    from peers.tools.export.local_model import open_local_model
    from swarm.node.lifecycle.export_log import log_export

    warn = Warnings()
    with open_local_model(source) as model:
        check_destination(model, request.out)
        with _writing(request) as (scratch, progress):
            dtype, warnings = export_local_model(model, request, scratch, progress.report)
    if model.manifest is not None:
        log_build(request.out, model.manifest)
    elif model.position is not None:
        log_export(model.position.run_id, request.out, [(model.position.round, model.position.state_digest)])
    for warning in (*model.warnings, *warnings):
        warn(warning)
    if (model.folder / STATEMENT_NAME).exists():
        warn(f"the export is not signed, because the statement in {model.folder} covers only the files there")
    _print_folder_export(request, model, dtype, warn.messages, as_json=as_json)


def _print_folder_export(
    request: "Export", model: "LocalModel", dtype: str, warnings: list[str], *, as_json: bool
) -> None:
    from peers.models.card import scores_notice
    from peers.models.files import CARD_NAME, licence_in
    from peers.provenance.withdrawn import AFFECTED_NOTICE, is_affected
    from peers.tools.export.local_model import AFFECTED_BY_CARD
    from peers.tools.lineage.notices import records_notice, withdrawal_fields

    out = request.out
    card = (out / CARD_NAME).read_bytes()
    document, destination = _describe_files(request, dtype)
    document |= {
        **model.origin_fields,
        "verified": "nothing" if model.manifest is None else "manifest",
        "private": model.is_private,
        "warnings": warnings,
        **withdrawal_fields(model.withdrawals),
        # The card also has what only the member knows, and what the source's card has stated without records.
        "affected": AFFECTED_NOTICE.encode() in card,
    }
    document["licence"] = document["licence"] or licence_in(card)

    if model.manifest is None:
        lines = [f"the model in {model.folder} is written to {destination}, without verifying its weights"]
    else:
        lines = [f"the model of {model.root} matches the build's manifest, and is written to {destination}"]
    if model.is_private:
        lines.append("It is marked as private, so that no run adopts it.")
    lines += model.notices
    if document["affected"] and model.manifest is None and not is_affected(model.withdrawals):
        lines.append(AFFECTED_BY_CARD)
    lines += [*scores_notice(out), *records_notice(out)]
    print_result(document, "\n".join([*map(printable, lines), *_next_step_lines(request)]), as_json=as_json)


def _describe_files(request: "Export", dtype: str) -> tuple[dict[str, Any], str]:
    """Return what an export has written, as fields for `--json` and as a path with its dtype and size."""
    out = request.out
    sizes = {str(path.relative_to(out)): path.stat().st_size for path in sorted(out.rglob("*")) if path.is_file()}
    total_bytes = sum(sizes.values())
    fields = {"folder": str(out), "format": request.form, "dtype": dtype, "files": list(sizes), "bytes": total_bytes}
    model_path = next(out.glob("*.gguf"), out)
    return fields, f"{model_path} ({dtype}, {format_size(total_bytes)})"


def _next_step_lines(request: "Export") -> list[str]:
    """Return the line that says how to use an export, if there is something to say."""
    from peers.models.chatting import chat_lines
    from peers.models.hub import CONFIG_NAME

    if request.form == "gguf":
        from peers.tools.export.modelfile import serving_line

        return [serving_line(next(request.out.glob("*.gguf")))]
    if request.form == "peft":
        from peers.tools.export.frozen_reference import path_notice

        advice = "Load it as its README.md shows: peft does not read an adapter's stop tokens by itself."
        return [*path_notice(request.out), advice]
    return chat_lines(request.out) if (request.out / CONFIG_NAME).exists() else []


def _print_export(
    request: "Export", verified: "VerifiedBase", best: "BestChoice | None", warnings: list[str], *, as_json: bool
) -> None:
    from peers.models.card import scores_notice
    from peers.tools.lineage.notices import records_notice, withdrawal_fields, withdrawal_lines

    out = request.out
    run = verified.run
    position = verified.position
    document, destination = _describe_files(request, request.dtype_of(run))
    document |= {
        "run_id": run.id,
        "round": position.round,
        "best": None if best is None else asdict(best),
        "state_digest": position.state_digest.hex(),
        "origin": run.charter.model.origin,
        "licence": run.charter.model.licence,
        "verified": "records",
        "private": False,
        "warnings": warnings,
        **withdrawal_fields(verified.withdrawals),
    }

    text = f"round {position.round} of run {run.charter.run.name} is verified and written to {destination}"
    lines = [printable(text)]
    if best is not None:
        lines.append(best.reason)
    lines += [*scores_notice(out), *withdrawal_lines(verified.withdrawals), *records_notice(out)]
    if records_notice(out) and request.dtype_of(run) != "float32":
        lines.append("Only an export with --dtype float32 also proves that its weights belong to those records.")
    print_result(document, "\n".join([*lines, *_next_step_lines(request)]), as_json=as_json)


def final_model(state: Path, ended: events.RunEnded) -> tuple[Path, str]:
    """Export the model of a peer whose run has ended, and return its folder and a message. Raises StateError."""
    from peers.models.card import read_card_position, scores_notice
    from peers.models.chatting import chat_lines
    from peers.models.files import ADAPTER_NAME
    from peers.models.vision_tower import is_tower_missing
    from peers.tools.export.best_round import better_round_hint
    from peers.tools.export.write import export_final
    from peers.tools.lineage.affected import assess_model
    from peers.tools.lineage.final_model import finish_retraining
    from peers.tools.lineage.history import read_run
    from peers.tools.lineage.notices import records_notice, withdrawal_lines
    from peers.tools.lineage.withdrawal_evidence import collect_evidence

    signal.signal(signal.SIGINT, signal.default_int_handler)  # the peer, which handled Ctrl+C until now, has ended
    with interrupt_on_signals(), ProgressReporter() as progress:
        folder = export_final(state, progress.report)

    subject = "the final model" if ended.is_final else "this peer's newest model"
    message = f"{subject}, of round {ended.round}, is verified and written to {folder}"
    if (folder / ADAPTER_NAME).exists():
        message += f". It is an adapter: `tapestry export {shell_word(state)} --out DIR` writes the merged model"
    run = read_run(state, None)
    if is_tower_missing(run.charter.model.config_json, folder):
        message += f"; {_NO_TOWER}"

    lines = [message]
    if (folder / ADAPTER_NAME).exists():
        from peers.tools.export.frozen_reference import path_notice

        lines += path_notice(folder)
    position = read_card_position(folder)
    if position is not None:
        evidence = collect_evidence(run, state)
        withdrawals = assess_model(evidence, position.round, position.state_digest)
        lines += [*withdrawal_lines(withdrawals), *records_notice(folder)]
        lines += finish_retraining(state, evidence, position)
        lines += [*better_round_hint(state, position.round), *scores_notice(folder)]
    if run.charter.model.config_json:
        lines += chat_lines(folder)
    return folder, "\n".join(lines)


def sample(
    model: SourceOrModel,
    prompt: Annotated[
        str | None,
        typer.Argument(
            description="The beginning of a text, or a question for a chat model. If left out, you type them."
        ),
    ] = None,
    chat: Annotated[
        bool | None,
        typer.Option(
            "--chat/--plain", description="Answer by the chat template, or continue; chat if the model has one."
        ),
    ] = None,
    max_tokens: Annotated[int, typer.Option(ge=1, metavar="N", description="Write at most this many tokens.")] = 128,
    temperature: Annotated[
        float | None,
        typer.Option(
            ge=0,
            metavar="T",
            description="Sample at this temperature. The default is the model's own, or else 1 for "
            "text and 0 for chat.",
        ),
    ] = None,
    greedy: Annotated[bool, typer.Option("--greedy", description="Always take the likeliest token.")] = False,
    seed: Annotated[
        int | None, typer.Option(ge=0, le=2**63 - 1, metavar="N", description="The same seed draws the same text.")
    ] = None,
    device: DeviceOption = "auto",
    round_number: Round = None,
    identity: MemberKey = None,
    as_json: JsonFlag = False,
) -> None:
    """Let a run's model, or any other, write text with its own generation settings, or chat with it."""
    if prompt is None and as_json:
        raise UsageError("--json prints one answer: give a PROMPT")
    if greedy and temperature:
        raise UsageError("--greedy draws nothing: leave it or --temperature out")
    if temperature is not None and not math.isfinite(temperature):
        raise UsageError("--temperature must be a number, such as 0.7")
    if prompt is not None and _SURROGATES.search(prompt):
        raise UsageError("the prompt is not UTF-8 text: set the terminal to UTF-8")
    if seed is None:
        seed = secrets.randbits(32)
    if isinstance(sys.stdout, io.TextIOWrapper):  # a model may write characters that the locale lacks
        sys.stdout.reconfigure(encoding="utf-8" if as_json else None, errors="replace")

    warn = Warnings()
    with interrupt_on_signals(), ProgressReporter() as progress, temporary_folder("tapestry-sample-") as scratch:
        from peers.tools.export.loading import open_model
        from peers.tools.export.placement import Placement
        from peers.tools.export.prompt_loop import run_prompt_loop
        from peers.tools.export.sampling import Sampling, write_text
        from peers.tools.export.source import BaseFetcher

        fetcher = BaseFetcher(scratch=Path(scratch), identity=identity, report=progress.report, warn=warn)
        placement = Placement(device, warn)
        loaded = open_model(model, round_number, fetcher)
        sampling = Sampling(chat=chat, temperature=0 if greedy else temperature, max_tokens=max_tokens, seed=seed)
        if prompt is None:
            progress.report("")
            run_prompt_loop(loaded, placement, sampling, lambda text: _print_sample({}, text, as_json=False))
            return
        progress.report(f"writing up to {max_tokens:,} tokens")
        result = placement.run(loaded, lambda placed: write_text(placed, prompt, sampling))

    document = {
        "prompt": prompt,
        **asdict(result),
        "seed": seed,
        **placement.json_fields,
        "run_id": None if loaded.run is None else loaded.run.id,
        "round": loaded.round,
        "warnings": warn.messages,
    }
    _print_sample(document, result.text if result.chat else prompt + result.text, as_json=as_json)


def _print_sample(document: dict[str, Any], text: str, *, as_json: bool) -> None:
    print_result(document, _CONTROL_CHARACTERS.sub("?", text), as_json=as_json)
