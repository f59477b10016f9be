"""`tapestry eval`: scores a model on held-out text and on tasks, beside its run's initial weights (*round 0*)."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import JsonFlag, print_result
from peers.machine.scratch import temporary_folder
from peers.tools.cli.export import DeviceOption, MemberKey, Round, SourceOrModel, Warnings
from swarm.charter.countries import code_of
from swarm.errors import UsageError

if TYPE_CHECKING:
    from peers.tools.export.held_out import HeldOut
    from peers.tools.export.scoring import Scores

_DEFAULT_WINDOW = 1024
_task_option = partial(typer.Option, rich_help_panel="Tasks")


def evaluate(
    model: SourceOrModel,
    text: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            description="Folder or file of text that the run has not trained on; else what the peer holds out.",
        ),
    ] = None,
    tasks: Annotated[
        list[str] | None,
        _task_option(
            metavar="LIST",
            description="Tasks of lm-evaluation-harness, with commas: its names, or your YAML "
            "files, questions or folders.",
        ),
    ] = None,
    limit: Annotated[
        int | None, _task_option(ge=1, metavar="N", description="Use only this many examples of a task.")
    ] = None,
    num_fewshot: Annotated[
        int | None,
        _task_option(ge=0, metavar="N", description="Solved examples before a question; else as the task says."),
    ] = None,
    chat: Annotated[bool, _task_option("--chat", description="Ask through the model's chat template.")] = False,
    allow_code: Annotated[
        bool,
        _task_option("--allow-code", description="Unsafe: run a task's own Python, and code that the model writes."),
    ] = False,
    max_tokens: Annotated[int, typer.Option(ge=1, metavar="N", description="Score at most this many tokens.")] = 32_768,
    sequence_length: Annotated[
        int | None,
        typer.Option(
            ge=2,
            metavar="N",
            description=f"Tokens of a window; {_DEFAULT_WINDOW}, or fewer if the model knows no more.",
        ),
    ] = None,
    field: Annotated[
        str | None, typer.Option(description='Field or column with the text, if it is not "text".')
    ] = None,
    jurisdiction: Annotated[
        str | None, typer.Option(metavar="COUNTRY", description="Where this machine is, for text that must stay there.")
    ] = None,
    initial_weights: Annotated[
        str | None,
        typer.Option(
            "--initial-weights",
            metavar="SOURCE_OR_MODEL",
            description="Where round 0 is, if it is not found; also the founder's file of initial weights.",
        ),
    ] = None,
    device: DeviceOption = "auto",
    round_number: Round = None,
    identity: MemberKey = None,
    as_json: JsonFlag = False,
) -> None:
    """Score a model on held-out text or on tasks, beside round 0. Your text stays on this machine."""
    from peers.tools.export.eval_inputs import find_text
    from peers.tools.export.peer_text import find_peer_text, read_peer_text
    from peers.tools.export.task_selection import find_tasks, load_tasks

    warn = Warnings()
    has_task_options = limit or num_fewshot is not None or chat or allow_code
    if has_task_options and not tasks:
        raise UsageError(
            "--limit, --num-fewshot, --chat and --allow-code are for tasks: give --tasks, or leave them out"
        )
    if jurisdiction is not None:
        code_of(jurisdiction, "--jurisdiction")  # refuses a wrong country even if no policy asks for it

    # Find the inputs, and ask their policies, before anything slow is imported. `accounting` lists the unused files.
    files, accounting = ([], None) if text is None else find_text(text, field, jurisdiction, warn)
    peer_text = find_peer_text(model) if text is None and not tasks else None
    selection = find_tasks(tasks, jurisdiction, warn) if tasks else None

    with interrupt_on_signals(), ProgressReporter() as progress, temporary_folder("tapestry-eval-") as scratch:
        from peers.models.reading import reading_of
        from peers.tools.export import scoring
        from peers.tools.export.held_out import read_held_out
        from peers.tools.export.loading import open_model
        from peers.tools.export.placement import Placement
        from peers.tools.export.source import BaseFetcher

        # Tasks come first, so that a wrong one does not cost the download of a model.
        loaded_tasks = []
        if selection is not None:
            loaded_tasks = load_tasks(selection, Path(scratch), progress.report, allows_code=allow_code)
        fetcher = BaseFetcher(scratch=Path(scratch), identity=identity, report=progress.report, warn=warn)
        placement = Placement(device, warn)
        loaded = open_model(model, round_number, fetcher)
        window = scoring.choose_window(loaded, sequence_length, _DEFAULT_WINDOW)

        held_out = None
        if accounting is not None:  # `--text` was given
            reading = reading_of(loaded.tokenizer, loaded.model.config)
            held_out = read_held_out(files, reading, window, max_tokens)
            for remark in held_out.remarks:
                warn(remark)
            accounting.print_notes()
        elif peer_text is not None:
            held_out = read_peer_text(peer_text, reading_of(loaded.tokenizer, loaded.model.config), window, max_tokens)
        settings = None
        if loaded_tasks:
            from peers.tools.eval_tasks.scoring import PromptSettings

            task_context = scoring.choose_window(loaded, sequence_length, loaded.context_length or _DEFAULT_WINDOW)
            settings = PromptSettings(limit=limit, fewshot=num_fewshot, chat=chat, context=task_context)

        score_model = scoring.make_scorer(loaded, placement, held_out, loaded_tasks, settings, fetcher)
        current, initial = scoring.score_with_round_zero(loaded, score_model, initial_weights, fetcher)

    # Report the text first, and then the tasks.
    document: dict[str, Any] = {"run_id": None if loaded.run is None else loaded.run.id, "round": loaded.round}
    document |= placement.json_fields
    lines: list[str] = []
    if held_out is not None:
        losses, loss_lines = scoring.loss_table(loaded, current, initial)
        text_fields, text_lines = _describe_text(held_out, len(files), window, max_tokens)
        document |= {**losses, **text_fields}
        if accounting is not None:
            document |= accounting.json_fields
        lines += [*text_lines, *loss_lines]
    if loaded_tasks:
        results, task_lines = _describe_tasks(current, initial, scoring.model_label(loaded), chat=chat)
        document |= {"tasks": results, "limit": limit, "chat": chat}
        if lines:
            lines.append("")
        lines += task_lines
    if placement.device.kind != "cpu":
        lines.append(f"computed on {placement.device.name} in {placement.device.precision}")
    document["warnings"] = [*warn.messages, *document.get("warnings", ())]
    print_result(document, "\n".join(lines), as_json=as_json)


def _describe_tasks(
    current: "Scores", initial: "Scores | None", model_name: str, *, chat: bool
) -> tuple[list[dict[str, Any]], list[str]]:
    """Compare the model's results on the tasks with those of round 0, as entries for `--json` and as lines."""
    from peers.tools.export.task_table import results_with_round0, task_table

    results = results_with_round0(current.tasks, None if initial is None else initial.tasks)
    heading = (
        f"tasks {'with' if chat else 'without'} a chat template; ± is one standard error, ↑ means higher is better"
    )
    has_round0 = initial is not None and initial is not current  # they are the same if the model is round 0 itself
    return results, [heading, *task_table(results, model_name, has_round0=has_round0)]


def _describe_text(
    held_out: "HeldOut", file_count: int, window: int, max_tokens: int
) -> tuple[dict[str, Any], list[str]]:
    """Say how much text was scored, as fields for `--json` and as lines. Without files, it was the peer's own."""
    fields = {
        "tokens": held_out.tokens,
        "bytes": held_out.bytes,
        "conversations": held_out.conversations,
        "files": held_out.files,
        "sequence_length": window,
        "max_tokens": max_tokens,
        "truncated": held_out.is_cut,
    }
    extent = f"the limit is --max-tokens {max_tokens}" if held_out.is_cut else "that is all of the text"
    source = f"{held_out.files:,} of {file_count:,} files" if file_count else "the text that the peer holds out"
    lines = [f"{held_out.tokens:,} tokens from {source}, in windows of {window:,}; {extent}"]
    if held_out.conversations:
        lines.append(f"of {held_out.conversations:,} conversations only the answers are scored")
    return fields, lines
