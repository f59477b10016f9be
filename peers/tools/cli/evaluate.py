"""`tapestry eval`: scores a model on held-out text and on tasks, beside its run's round 0."""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from peers.cli.long_work import Doing, ended_by_signals
from peers.cli.output import JsonFlag, show
from peers.tools.cli.export import MemberKey, Round, SourceOrModel, Warnings
from swarm.errors import UsageError

if TYPE_CHECKING:
    from peers.tools.eval_tasks.loading import Loaded
    from peers.tools.eval_tasks.scoring import Asking, Result
    from peers.tools.export.eval_loss import HeldOut, Score
    from peers.tools.export.loading import LoadedModel
    from peers.tools.export.source import BaseFetcher

_CONTEXT = 1024
_TASKS = "Tasks"


@dataclass(frozen=True)
class _Scores:
    """One model's scores."""

    text: "Score | None"
    tasks: "list[Result]"


def evaluate(
    model: SourceOrModel,
    text: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Folder or file of text that the run has not trained on.")
    ] = None,
    tasks: Annotated[
        list[str] | None,
        typer.Option(
            metavar="LIST",
            help="Tasks of lm-evaluation-harness, with commas: its names, or your YAML files, questions or folders.",
            rich_help_panel=_TASKS,
        ),
    ] = None,
    limit: Annotated[
        int | None,
        typer.Option(min=1, metavar="N", help="Ask only so many examples of a task.", rich_help_panel=_TASKS),
    ] = None,
    num_fewshot: Annotated[
        int | None,
        typer.Option(
            min=0, metavar="N", help="Solved examples before a question; else as the task says.", rich_help_panel=_TASKS
        ),
    ] = None,
    chat: Annotated[
        bool, typer.Option("--chat", help="Ask through the model's chat template.", rich_help_panel=_TASKS)
    ] = False,
    allow_code: Annotated[
        bool,
        typer.Option(
            "--allow-code",
            help="Unsafe: run a task's own Python, metrics from the hub, and code that the model writes.",
            rich_help_panel=_TASKS,
        ),
    ] = False,
    max_tokens: Annotated[int, typer.Option(min=1, metavar="N", help="Score at most so many tokens.")] = 32_768,
    sequence_length: Annotated[
        int | None,
        typer.Option(min=2, metavar="N", help=f"Tokens of a window; {_CONTEXT}, or fewer if the model knows no more."),
    ] = None,
    field: Annotated[str | None, typer.Option(help='Field or column with the text, if it is not "text".')] = None,
    jurisdiction: Annotated[
        str | None, typer.Option(metavar="COUNTRY", help="Where this machine stands, for text that must stay there.")
    ] = None,
    round0: Annotated[
        str | None,
        typer.Option(metavar="SOURCE_OR_MODEL", help="Where round 0 is, if it is not found; also a state 0 file."),
    ] = None,
    round_number: Round = None,
    identity: MemberKey = None,
    as_json: JsonFlag = False,
) -> None:
    """Score a model on held-out text or on tasks, beside round 0. Your text stays on this machine."""
    from peers.tools.export.eval_inputs import beside, find_tasks, find_text, load_tasks, task_table
    from swarm.charter.countries import code_of

    warn = Warnings()
    if text is None and not tasks:
        raise UsageError("nothing to score on: give --text with held-out text, --tasks, or both")
    if not tasks and (limit or num_fewshot is not None or chat or allow_code):
        raise UsageError(
            "--limit, --num-fewshot, --chat and --allow-code are for tasks: give --tasks, or leave them out"
        )
    if jurisdiction is not None:
        code_of(jurisdiction, "--jurisdiction")  # refused also if no policy asks for it
    files, accounting = ([], None) if text is None else find_text(text, field, jurisdiction, warn)
    wanted = find_tasks(tasks, jurisdiction, warn) if tasks else None

    from peers.machine.temporary import temporary_folder

    with ended_by_signals(), Doing() as doing, temporary_folder("tapestry-eval-") as scratch:
        from peers.models.reading import reading_of
        from peers.tools.export.eval_loss import held_out
        from peers.tools.export.loading import open_model
        from peers.tools.export.source import BaseFetcher

        # Tasks come first: a wrong one must not cost the download of a model.
        loaded = [] if wanted is None else load_tasks(wanted, Path(scratch), doing.say, allows_code=allow_code)
        fetcher = BaseFetcher(scratch=Path(scratch), identity=identity, say=doing.say, warn=warn)
        opened = open_model(model, round_number, fetcher)
        context, held, asking = _context(opened, sequence_length, _CONTEXT), None, None
        if accounting is not None:
            held = held_out(files, reading_of(opened.tokenizer, opened.model.config), context, max_tokens)
            for remark in held.remarks:
                warn(remark)
            accounting.say()
        if loaded:
            from peers.tools.eval_tasks.scoring import Asking

            longest = _context(opened, sequence_length, opened.longest or _CONTEXT)
            asking = Asking(limit=limit, fewshot=num_fewshot, chat=chat, context=longest)
        now, first = _scores(opened, _scorer(opened, held, loaded, asking, doing, warn), round0, fetcher)
    document: dict[str, Any] = {"run_id": None if opened.run is None else opened.run.id, "round": opened.round}
    lines: list[str] = []
    if held is not None and accounting is not None:
        of_text, rows = _of_text(opened, now, first)
        document |= {
            **of_text,
            "tokens": held.tokens,
            "bytes": held.bytes,
            "conversations": held.conversations,
            "files": held.files,
            "sequence_length": context,
            "max_tokens": max_tokens,
            "truncated": held.is_cut,
            **accounting.document,
        }
        extent = f"the limit is --max-tokens {max_tokens}" if held.is_cut else "that is all of the text"
        lines += [
            f"{held.tokens:,} tokens from {held.files:,} of {len(files):,} files, in windows of {context:,}; {extent}",
            *([f"of {held.conversations:,} conversations only the answers are scored"] if held.conversations else []),
            *rows,
        ]
    if loaded:
        results = beside(now.tasks, None if first is None else first.tasks)
        document |= {"tasks": results, "limit": limit, "chat": chat}
        lines += [
            *([""] if lines else []),
            f"tasks {'with' if chat else 'without'} a chat template; ± is one standard error, ↑ means higher is better",
            *task_table(results, _name(opened), has_round0=first is not None and first is not now),
        ]
    document["warnings"] = [*warn.given, *document.get("warnings", ())]
    show(document, "\n".join(lines), as_json=as_json)


def _of_text(opened: "LoadedModel", now: _Scores, first: _Scores | None) -> tuple[dict[str, Any], list[str]]:
    """The losses for `--json`, and as a table."""
    loss, zero = now.text, None if first is None else first.text
    assert loss is not None, "the text was scored"
    change = None if zero is None or not zero.loss else 100 * (loss.loss / zero.loss - 1)
    return {**asdict(loss), "round0": None if zero is None else asdict(zero), "change_percent": change}, [
        f"{'':<12} {'nats a token':>12} {'bits per byte':>14}",
        *([] if zero is None or first is now else [_row("round 0", zero)]),
        _row(_name(opened), loss) + ("" if change is None or first is now else f"   {change:+.2f} %"),
    ]


def _context(opened: "LoadedModel", typed: int | None, most: int) -> int:
    longest = opened.longest
    if typed is not None:
        if longest is not None and typed > longest:
            raise UsageError(f"--sequence-length: give at most {longest}, the model's context")
        return typed
    usual = min(most, longest or most)
    if opened.run is None or opened.run.charter.model.checkpoint_digest:
        return usual
    return max(2, min(usual, opened.run.charter.training.sequence_length))  # a new model has seen no longer text


def _scorer(
    opened: "LoadedModel",
    held: "HeldOut | None",
    loaded: "Sequence[Loaded]",
    asking: "Asking | None",
    doing: Doing,
    warn: Warnings,
) -> Callable[[str], _Scores]:
    """A function that scores the weights in the model, under a name for its progress."""
    from peers.tools.export.eval_loss import score
    from peers.tools.export.sampling import tokenizer_of

    tokenizer = tokenizer_of(opened) if loaded else None
    if asking is not None and asking.chat and not getattr(tokenizer, "chat_template", None):
        raise UsageError("the model has no chat template: leave --chat out")

    def scored(name: str) -> _Scores:
        def say(text: str) -> None:
            doing.say(f"{name}: {text}")

        results: list[Result] = []
        if asking is not None:
            from peers.tools.eval_tasks.scoring import score_tasks

            results, remarks = score_tasks(opened.model, tokenizer, loaded, asking, say)
            for remark in (each for each in remarks if each not in warn.given):
                warn(remark)
        if held is None:
            return _Scores(None, results)
        tokens = held.tokens
        return _Scores(score(opened.model, held, lambda done: say(f"{done:,} of {tokens:,} tokens scored")), results)

    return scored


def _scores(
    opened: "LoadedModel", scored: Callable[[str], _Scores], round0: str | None, fetcher: "BaseFetcher"
) -> tuple[_Scores, _Scores | None]:
    """The scores of the model and of round 0. The model holds the weights of round 0 afterwards."""
    from peers.tools.export.loading import way_to_round_zero

    if opened.round == 0 and opened.source is not None:
        only = scored("round 0")
        return only, only
    if opened.run is None:
        if round0 is not None:
            raise UsageError("this model is no export of a run, so it has no round 0: leave --round0 out")
        go_back = "round 0 is not scored, since this model is no export of a run: score other models one by one"
    else:
        go_back = way_to_round_zero(opened, opened.run, round0, fetcher)
    if isinstance(go_back, str):
        fetcher.warn(go_back)
        return scored(_name(opened)), None
    now = scored(_name(opened))
    go_back()
    return now, scored("round 0")


def _name(opened: "LoadedModel") -> str:
    is_named = opened.round or (opened.round == 0 and opened.source is not None)
    return f"round {opened.round}" if is_named else "the model"


def _row(name: str, found: "Score") -> str:
    return f"{name:<12} {found.loss:>12.4f} {found.bits_per_byte:>14.4f}"
