"""`tapestry sample`: lets a model write text."""

import io
import math
import re
import secrets
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from peers.cli.long_work import Doing, ended_by_signals
from peers.cli.output import JsonFlag, show
from peers.tools.cli.export import MemberKey, Round, SourceOrModel, Warnings
from swarm.errors import UsageError

_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Characters with which a stranger's model could steer a terminal."""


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

    from peers.machine.temporary import temporary_folder

    with ended_by_signals(), Doing() as doing, temporary_folder("tapestry-sample-") as scratch:
        from peers.tools.export.loading import open_model
        from peers.tools.export.sampling import Sampling, write_text
        from peers.tools.export.source import BaseFetcher

        fetcher = BaseFetcher(scratch=Path(scratch), identity=identity, say=doing.say, warn=warn)
        opened = open_model(model, round_number, fetcher)
        doing.say(f"writing up to {max_tokens:,} tokens")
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
    show(document, _CONTROL.sub("?", made.text if made.chat else prompt + made.text), as_json=as_json)
