"""`tapestry eval`: scores a model on held-out text and on tasks, beside its run's round 0."""

from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import JsonFlag, print_result
from peers.machine.scratch import temporary_folder
from peers.tools.cli.export import MemberKey, Round, SourceOrModel, Warnings
from swarm.charter.countries import code_of
from swarm.errors import UsageError

_CONTEXT = 1024
_of_tasks = partial(typer.Option, rich_help_panel="Tasks")


def evaluate(
    model: SourceOrModel,
    text: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Folder or file of text that the run has not trained on.")
    ] = None,
    tasks: Annotated[
        list[str] | None,
        _of_tasks(
            metavar="LIST",
            help="Tasks of lm-evaluation-harness, with commas: its names, or your YAML files, questions or folders.",
        ),
    ] = None,
    limit: Annotated[int | None, _of_tasks(min=1, metavar="N", help="Ask only so many examples of a task.")] = None,
    num_fewshot: Annotated[
        int | None, _of_tasks(min=0, metavar="N", help="Solved examples before a question; else as the task says.")
    ] = None,
    chat: Annotated[bool, _of_tasks("--chat", help="Ask through the model's chat template.")] = False,
    allow_code: Annotated[
        bool,
        _of_tasks(
            "--allow-code",
            help="Unsafe: run a task's own Python, and code that the model writes.",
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
        typer.Option(
            "--initial-weights",
            metavar="SOURCE_OR_MODEL",
            help="Where round 0 is, if it is not found; also a state 0 file.",
        ),
    ] = None,
    round_number: Round = None,
    identity: MemberKey = None,
    as_json: JsonFlag = False,
) -> None:
    """Score a model on held-out text or on tasks, beside round 0. Your text stays on this machine."""
    from peers.tools.export.eval_inputs import find_tasks, find_text, load_tasks, results_with_round0, task_table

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

    with interrupt_on_signals(), ProgressReporter() as doing, temporary_folder("tapestry-eval-") as scratch:
        from peers.models.reading import reading_of
        from peers.tools.export import scoring
        from peers.tools.export.loading import open_model
        from peers.tools.export.source import BaseFetcher

        # Tasks come first: a wrong one must not cost the download of a model.
        loaded = [] if wanted is None else load_tasks(wanted, Path(scratch), doing.report, allows_code=allow_code)
        fetcher = BaseFetcher(scratch=Path(scratch), identity=identity, say=doing.report, warn=warn)
        opened = open_model(model, round_number, fetcher)
        context, held, asking = scoring.choose_window(opened, sequence_length, _CONTEXT), None, None
        if accounting is not None:
            held = scoring.read_held_out(files, reading_of(opened.tokenizer, opened.model.config), context, max_tokens)
            for remark in held.remarks:
                warn(remark)
            accounting.print_notes()
        if loaded:
            from peers.tools.eval_tasks.scoring import PromptSettings

            longest = scoring.choose_window(opened, sequence_length, opened.longest or _CONTEXT)
            asking = PromptSettings(limit=limit, fewshot=num_fewshot, chat=chat, context=longest)
        now, first = scoring.score_with_round_zero(
            opened, scoring.make_scorer(opened, held, loaded, asking, fetcher), round0, fetcher
        )
    document: dict[str, Any] = {"run_id": None if opened.run is None else opened.run.id, "round": opened.round}
    lines: list[str] = []
    if held is not None and accounting is not None:
        of_text, rows = scoring.loss_table(opened, now, first)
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
        results = results_with_round0(now.tasks, None if first is None else first.tasks)
        document |= {"tasks": results, "limit": limit, "chat": chat}
        lines += [
            *([""] if lines else []),
            f"tasks {'with' if chat else 'without'} a chat template; ± is one standard error, ↑ means higher is better",
            *task_table(results, scoring.model_label(opened), has_round0=first is not None and first is not now),
        ]
    document["warnings"] = [*warn.given, *document.get("warnings", ())]
    print_result(document, "\n".join(lines), as_json=as_json)
