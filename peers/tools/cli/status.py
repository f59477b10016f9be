"""`tapestry status`: what this machine's peers are doing, what they have contributed, and how far their runs are."""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from peers.cli.output import JsonFlag, print_result
from peers.cli.pause import StateOption
from peers.running import state_folders
from peers.running.service_managers import ServiceManager, local_service_manager
from swarm.errors import StateError, TapestryError, UsageError
from swarm.text.escaping import printable, shell_word

if TYPE_CHECKING:
    from peers.running.progress import RunState


def status(
    state_argument: Annotated[
        Path | None, typer.Argument(metavar="[STATE]", description="The same as --state.")
    ] = None,
    state: StateOption = None,
    as_json: JsonFlag = False,
) -> None:
    """Show what this machine's peers do, how the model scores on their text, and what they have given and sent."""
    from peers.data.new_files import find_new_files
    from peers.running.credit.own_credit import describe_credit, read_own_credit
    from peers.running.member_news import read_member_news
    from peers.running.own_scores import read_held_out
    from peers.running.status import read_awaited_lines, read_run_state
    from peers.running.totals import Totals
    from swarm.charter import files
    from swarm.node.lifecycle.paths import CHARTER_NAME
    from swarm.storage.restores import read_restores

    if state is not None and state_argument is not None:
        raise UsageError("name one state folder, with or without --state")
    state = state or state_argument
    if state is not None and not (state / "lock").exists():
        raise UsageError(f"{state} is no peer's state folder")
    manager = local_service_manager()
    service_folder = manager.state()
    if state:
        folders = [state.absolute()]
    else:
        folders = [service_folder] if service_folder else []
        folders += [folder for folder in state_folders.default_folders() if folder != service_folder]

    peers: list[dict[str, object]] = []
    lines: list[str] = []
    for folder in folders:
        contribution = Totals(folder).contribution
        credit = read_own_credit(folder)
        credited = contribution
        if credit is not None and credit.is_complete:
            # The peer's own tally knows nothing of rollbacks, or of the limits on claims.
            credited = replace(contribution, rounds=credit.own_rounds, tokens=credit.own_tokens)
        credit_lines = [] if credit is None else describe_credit(credit, folder)
        run_name = folder.name
        with suppress(TapestryError):
            run_name = files.read(folder / CHARTER_NAME).charter.run.name

        is_service = folder == service_folder
        is_running = folder.is_dir() and state_folders.is_in_use(folder)
        activity = _describe_activity(folder, manager, is_running=is_running, is_service=is_service)
        new_files = find_new_files(folder)
        gaps = ()
        with suppress(StateError):  # The peer itself reports a damaged file.
            gaps = read_restores(folder).gaps
        awaited = read_awaited_lines(folder) if is_running else []
        run = read_run_state(folder) if is_running else None

        held_out = read_held_out(folder)
        member_news = read_member_news(folder)
        news, news_lines = _read_news(folder)
        peers.append(
            {
                "run": run_name,
                "state": str(folder),
                "is_service": is_service,
                "is_running": is_running,
                "doing": activity,
                "awaited": awaited,
                "progress": None if run is None else _progress_fields(run),
                "given": contribution,
                "credit": credit,
                "held_out": held_out,
                "new_files": 0 if new_files is None else len(new_files.paths),
                "ledger_gaps": len(gaps),
                "member_news": member_news,
                **news,
            }
        )
        title = f"{run_name} (service)" if is_service else run_name
        lines.append(f"{title}: {activity}")
        if run is not None and run.is_stalled:
            lines.append(f"  {run.describe_round()}")
        lines += [f"  {line}" for line in awaited if line not in activity]
        lines += [f"  {line}" for line in (credited.sentence, *_describe_progress(run), *credit_lines, *held_out.lines)]
        lines.append(f"  state folder: {folder}")
        if gaps:
            lines.append(f"  restored from an older copy: its ledger lacks {gaps[-1].description}")
        if new_files is not None:
            lines.append(f"  {new_files.describe(is_running=is_running)}")
        lines += [f"  {line}" for line in (*member_news, *news_lines)]

    text = "\n".join(map(printable, lines)) or "You have no peer here. `tapestry service install INVITE` starts one."
    print_result({"peers": peers}, text, as_json=as_json)


def _progress_fields(run: "RunState") -> dict[str, object]:
    return {
        "share": run.share,
        "remaining_s": run.remaining_s,
        "peers": run.report.trainers,
        "is_stalled": run.is_stalled,
        "is_plan_spent": run.is_plan_spent,
    }


def _describe_progress(run: "RunState | None") -> list[str]:
    """Return the lines on the open round, the time that is left, and a plan that is spent."""
    if run is None:
        return []
    times = "" if run.is_stalled else run.describe_round()
    if run.time_left:
        times += f"; the whole run: {run.time_left}"
    return [line for line in (times, run.describe_spent_plan()) if line]


def _read_news(folder: Path) -> tuple[dict[str, object], list[str]]:
    """Return the fields and the lines that tell of a server's move and of the run's finish."""
    from peers.running.ending import read_ending
    from peers.running.messages import describe_move
    from swarm.net.invite import encode
    from swarm.node.discovery.server_book import ServerBook, read_saved_invite

    fields: dict[str, object] = {"invite": None, "finished": None}
    lines: list[str] = []
    typed = read_saved_invite(folder)
    if typed is not None:
        current = ServerBook(folder).update(typed)
        fields["invite"] = encode(current)
        if current != typed:
            lines.append(describe_move(encode(current)))

    ending = read_ending(folder)
    if ending is not None:
        fields["finished"] = {"round": ending.last_round, "has_final_model": ending.has_final_model}
        if ending.has_final_model:
            lines.append(f"the run has finished with round {ending.last_round}, and this peer has the final model")
            lines += _describe_final_model(folder)
        if ending.advice:
            lines.append(ending.advice)
    return fields, lines


def _describe_final_model(state: Path) -> list[str]:
    """Return the lines that say where a finished peer's model is, and how to talk to it."""
    from peers.models.chatting import chat_lines
    from swarm.storage.shared_base import FINAL

    model = state / FINAL
    if not model.is_dir():
        return [f"to write the model: tapestry export {shell_word(state)} --out model"]
    return [f"the model is in {model}", *chat_lines(model)]


def _describe_activity(folder: Path, manager: ServiceManager, *, is_running: bool, is_service: bool) -> str:
    """Return what the peer with this state folder is doing. A full disk takes precedence over everything else."""
    from peers.running.status import full_disk_warning, read_activity, read_idle_reason

    if is_running:
        activity = read_activity(folder)
    elif is_service:
        activity = read_idle_reason(folder)
        if not activity:
            activity = "starting" if manager.is_active() else f"not running; see {manager.log}"
    else:
        activity = "not running"
    return full_disk_warning(folder) or activity
