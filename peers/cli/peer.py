"""`tapestry join`, which runs a peer, and its hidden older form `tapestry peer`, which always has a detailed log."""

import inspect
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from peers.cli.by_address import resolve_peer_options
from peers.cli.long_work import FinalModel
from peers.cli.output import is_interactive, print_message, print_result
from peers.running.options import PeerOptions
from swarm import events
from swarm.errors import UsageError
from swarm.node.lifecycle.signals import tolerate_closed_output
from swarm.text.escaping import shell_word
from swarm.text.names import format_names

if TYPE_CHECKING:
    from peers.running.ending import Ending
    from peers.running.own_scores import HeldOutReport
    from peers.running.run import Listener
    from peers.running.screen import Screen
    from peers.running.totals import Totals


@dataclass(frozen=True, kw_only=True)
class PeerResult:
    """What a peer has left behind."""

    document: dict[str, Any]
    """The fields for `--json`."""
    about_model: str
    """Lines that say where the model is."""
    held_out: "HeldOutReport"
    ending: "Ending | None"
    """How the run has finished, or None if the peer has stopped before that."""


def join(final_model: FinalModel, **typed: Any) -> None:
    """Train in a run with this machine: an invite or the server's address is enough.

    Says what the run takes of this machine, and asks once. Ctrl+C stops it cleanly, and the same command resumes.

    With a member's invitation it first makes your keys, and shows you the charter to sign.
    """
    take_part(PeerOptions(**typed), final_model, is_detailed=False)


def peer(final_model: FinalModel, **typed: Any) -> None:
    """Take part in a run with a detailed log. Options and behaviour are those of `tapestry join`."""
    take_part(PeerOptions(**typed), final_model, is_detailed=True)


# Typer reads a command's options from its signature.
cast(Any, join).__signature__ = cast(Any, peer).__signature__ = inspect.Signature(
    [inspect.signature(join).parameters["final_model"], *inspect.signature(PeerOptions).parameters.values()]
)


@tolerate_closed_output()
def take_part(options: PeerOptions, final_model: FinalModel, *, is_detailed: bool) -> "Totals":
    """Run a peer to its end, print its result, and return its totals. An invitation first enrols the member."""
    from swarm.net.invite import Invitation, decode_any

    options, run_at_address = resolve_peer_options(options)
    shown_selection = ""
    decoded = decode_any(options.invite) if options.invite else None
    if isinstance(decoded, Invitation):
        from peers.cli.enrolment import enrol

        enrolled = enrol(options, decoded)
        options = enrolled.options
        shown_selection = enrolled.shown_selection
    else:
        from peers.cli.returning import as_returning_member

        returning = as_returning_member(options)
        if returning is None and (options.fingerprint is not None or options.member_key):
            raise UsageError(
                "--fingerprint and --member-key are for a member's invitation; an invite pins its run by itself"
            )
        options = returning or options
    screen, totals = check_and_create_screen(options, is_detailed=is_detailed)

    from peers.running.ending import members_to_wait_for

    screen.shown_selection = shown_selection
    screen.run_at_address = run_at_address
    result = run_peer(options, final_model, screen, totals, screen.see)

    ending = result.ending
    absent_members: list[str] = []
    if ending is not None and ending.has_final_model and _is_members_peer(options) and _may_stay(options):
        absent_members = members_to_wait_for(options.folder, totals.fields["peer_id"])

    document = result.document
    lines = [*result.held_out.lines, result.about_model]
    if ending is not None and ending.advice and not absent_members:
        lines.append(ending.advice)
    if not is_detailed:
        document["given"] = totals.contribution
        lines.insert(0, totals.contribution.sentence)
    print_result(document, "\n".join(lines), as_json=options.as_json)

    if absent_members:
        names = format_names(absent_members)
        print_message(f"{names} missed the finish, so this peer stays to give out the final model. Ctrl+C stops it")
        take_part(_options_for_staying(options), final_model, is_detailed=is_detailed)
    return totals


def run_peer(
    options: PeerOptions, final_model: FinalModel, screen: "Screen", totals: "Totals", show: "Listener"
) -> PeerResult:
    """Run a peer to its end, and export the model if its run has ended. `show` puts each event on the screen."""
    from peers.running.ending import ending_of, save_ending
    from peers.running.metrics import Metrics, parse_endpoint
    from peers.running.own_scores import read_held_out
    from peers.running.run import run
    from peers.running.status import track_rest
    from peers.running.totals import describe_saved_model
    from swarm.net.invite import encode
    from swarm.node.discovery.server_book import ServerBook

    screen.is_gateway = options.cluster is not None
    screen.member_key = options.member_key or "KEY"
    screen.member_news.skip_stored(options.folder)
    if options.invited:
        screen.invite = encode(ServerBook(options.folder).update(options.invited))

    listeners: list[Listener] = [totals.see, show, partial(track_rest, options.folder)]
    listeners.append(partial(_correct_totals, options.folder, totals))
    with ExitStack() as stack:
        if options.metrics is not None:
            listeners.append(stack.enter_context(Metrics(parse_endpoint(options.metrics))).see)
        if options.hook:
            listeners.append(_open_hook(options.hook, screen, stack))
        exported = run(options, screen, listeners)

    document = {**totals.fields, "shared_base": None if exported is None else str(exported)}
    about_model = describe_saved_model(options.folder, totals.fields["rounds_committed"], exported)
    stay_command = _stay_command(options, screen.invite) if _is_members_peer(options) else ""
    ending = None if totals.ended is None else ending_of(totals.ended, stay_command)
    if ending is not None:
        save_ending(options.folder, ending)
        document["last_round"] = ending.last_round
    # An earlier round must not lie in `final-model`, where it would pass for the run's result.
    if totals.ended is not None and not totals.ended.missed_round:
        folder, about_model = final_model(options.folder, totals.ended)
        document["final_model"] = str(folder)
    held_out = read_held_out(options.folder)
    document["held_out"] = held_out
    return PeerResult(document=document, about_model=about_model, held_out=held_out, ending=ending)


def _is_members_peer(options: PeerOptions) -> bool:
    from swarm.node.lifecycle.preflight_process import PASSPORT_NAME

    return options.passport is not None or (options.folder / PASSPORT_NAME).exists()


def _may_stay(options: PeerOptions) -> bool:
    """Return whether a finished peer may stay without `--stay`. It may not if a program could wait for its exit."""
    return is_interactive() and not (options.stay or options.as_json) and options.max_rounds is None


def _options_for_staying(options: PeerOptions) -> PeerOptions:
    """Return the options with which this peer gives out the final model, within the same limits of network and disk."""
    from peers.running.checks import TRAINING_OPTIONS

    dropped = (*TRAINING_OPTIONS, "cluster", "exam", "exam_every", "machine", "restart", "fingerprint", "member_key")
    defaults = {name: getattr(PeerOptions, name) for name in dropped}
    # The user has agreed to more than this already.
    return replace(options, **defaults, no_trainer=True, stay=True, yes=True)


def _correct_totals(state: Path, totals: "Totals", stamped: events.Stamped) -> None:
    """Take the peer's credit from the records once it is back in the rounds, after a crash or a rollback."""
    if not (totals.may_be_outdated and isinstance(stamped.event, events.RunProgress)):
        return
    from peers.running.credit.own_credit import read_own_credit

    totals.may_be_outdated = False
    credit = read_own_credit(state)
    if credit is not None and credit.is_complete:
        totals.correct(up_to_round=credit.round, rounds=credit.own_rounds, tokens=credit.own_tokens)


def _open_hook(hook_text: str, screen: "Screen", stack: ExitStack) -> Callable[[events.Stamped], None]:
    """Start delivering notices to `--hook` until the stack closes, and return the listener that makes them."""
    from peers.cli.bootstrap.hook import Hook, parse_hook
    from peers.cli.bootstrap.notices import Notices
    from swarm.charter import files

    hook = stack.enter_context(Hook(parse_hook(hook_text), lambda text: screen.warn([text])))
    notices = Notices("", hook.send)

    def see(stamped: events.Stamped) -> None:
        if isinstance(stamped.event, events.CharterReady):
            notices.run_name = files.read(Path(stamped.event.path)).charter.run.name
        notices.on_event(stamped.event)

    return see


def _stay_command(options: PeerOptions, invite: str) -> str:
    """Return the command that starts this peer again without its trainer, only to give out the final model."""
    from swarm.node.lifecycle.preflight_process import PASSPORT_NAME

    command = f"tapestry join {invite} --no-trainer --stay --state {shell_word(options.folder.absolute())}"
    if options.identity is not None:
        command += f" --identity {shell_word(options.identity.absolute())}"
    if options.passport is not None and options.passport != options.folder / PASSPORT_NAME:
        command += f" --passport {shell_word(options.passport.absolute())}"
    return command


def check_and_create_screen(options: PeerOptions, *, is_detailed: bool) -> "tuple[Screen, Totals]":
    """Ask for missing labels and check the options, then return the peer's screen and totals.

    The errors are those of `check_ready`.
    """
    from peers.running.checks import check_ready

    unlabelled = options.unlabelled_data
    if unlabelled:
        from peers.cli.corpus.source import ask_for_labels

        ask_for_labels(unlabelled, options.country(), script_sees_folder=bool(options.trainer))
    if options.hook:
        from peers.cli.bootstrap.hook import parse_hook

        parse_hook(options.hook)  # only for its errors
    warnings = check_ready(options)  # before anything slow is imported

    from rich.console import Console

    from peers.running.screen import Screen
    from peers.running.totals import Totals

    totals = Totals(options.folder)
    console = Console(stderr=options.as_json)
    screen = Screen(
        console, totals, is_detailed=is_detailed or options.verbose, may_ask=not options.yes, state=options.state
    )
    screen.warn(warnings)
    return screen, totals
