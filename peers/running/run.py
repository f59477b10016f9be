"""Runs a peer from its checked options to its end. Read this file first."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from msgspec.structs import replace

from peers.machine.fit import check_fit
from peers.models.hub import has_weights
from peers.models.state0_file import state0_from_weights
from peers.running import by_invite, configs, consent, pausing, public_name, state_folders, supervisor
from peers.running.options import Options
from peers.running.pausing import parse_hours
from peers.running.schedule import Schedule
from peers.running.screen import Screen
from swarm import events
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.clock import process_s
from swarm.errors import CharterError, NetworkError, UsageError
from swarm.identity.key import Identity
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.node.lifecycle.preflight_process import PreflightProcess
from swarm.node.lifecycle.signals import stop_on_signals
from swarm.node.lifecycle.state_lock import StateLock


class _PlannedAnewError(Exception):
    """The charter, which the node has just fetched, calls for other settings than the peer was started with."""


def run(options: Options, screen: Screen, listeners: Sequence[Callable[[events.Stamped], None]]) -> Path | None:
    """Returns the folder of the exported Shared Base, if any. Raises a TapestryError that names the remedy."""
    state, charter = options.folder, options.folder / CHARTER_NAME
    hours = None if options.hours is None else parse_hours(options.hours)
    schedule = Schedule(state, hours, screen.do, pausing.command("resume", options.state))
    text = None if options.data is None else configs.OwnText(options, options.data)  # a refusal leaves no state folder
    is_compared = False

    def see(stamped: events.Stamped) -> None:
        nonlocal is_compared
        is_outdated = False
        if isinstance(stamped.event, events.CharterReady) and not is_compared:  # before the model is downloaded
            is_compared = True
            screen.warn(check_fit(charter, planned))
            if rules := _rules(charter):
                consent.tell(rules, planned, screen)
                is_outdated = configs.placed(node, training, planned, rules) != (node, training)
        for listener in listeners:
            listener(stamped)
        if is_outdated:
            raise _PlannedAnewError

    def another() -> supervisor.Peer:
        return supervisor.Peer(replace(node, began_s=process_s()), training, see)

    with state_folders.lock(state) if options.invited else StateLock(state) as lock, ExitStack() as early:
        pausing.begin(state, hours)
        me = Identity.load_or_make(options.key_file).peer_id
        node = configs.for_node(options, lock.descriptor)
        # The scout, the accelerator and the trainer each take seconds to start, so they start side by side.
        scout = early.enter_context(by_invite.start_scout(options, node)) if options.invited else None
        training, device, planned = configs.for_trainer(options, me, text)
        if not options.no_trainer:
            screen.say_sandbox(training.sandbox)
        first = None
        if scout is not None and text is None:
            first = supervisor.Peer(node, training, see, scout)
            early.callback(first.abandon)
            first.begin()
        if scout is not None:
            node = by_invite.enter(options, node, scout, device, planned, screen)
            if options.data is not None:  # the policy may have changed while the peer waited for an answer
                before, text = text, configs.OwnText(options, options.data)
                if before is None or (text.allowed, text.dp) != (before.allowed, before.dp):
                    training, device, planned = configs.for_trainer(options, me, text)
                    screen.say_sandbox(training.sandbox)
        elif charter.exists():
            screen.warn(check_fit(charter, planned))
            if rules := _rules(charter):
                consent.tell(rules, planned, screen)
                consent.ask(options, rules, planned, screen)
        public_name.remember(state, options.name)  # only now has the volunteer agreed
        is_compared = charter.exists()
        if text is not None:
            node, training = text.add_to(node, training, screen)
        if training.adopted and has_weights(training.adopted) and _trains_all_weights(node, training.hidden):
            state0_from_weights(training.adopted, state, screen.say)
        ranks = training.options.devices
        if rules := _rules(charter):
            node, training = configs.placed(node, training, planned, rules)
        if first is not None and training.options.devices != ranks:  # its trainer has begun on all devices
            early.close()
            first = scout = None
        first = first or supervisor.Peer(node, training, see, scout)
        first.settings = node
        stop_on_signals(schedule.stop)
        if schedule.reason_to_rest():
            early.close()  # scout and trainer hold memory that a resting machine should free
            first = None
        with screen, suppress(_PlannedAnewError):
            return schedule.run(first, another)
        rules = files.read(charter).charter
        node, training = configs.placed(node, training, planned, rules)
        consent.ask(options, rules, planned, screen)
        with screen:
            return schedule.run(None, another)


def _rules(path: Path) -> Charter | None:
    """None if the node has yet to fetch the charter, or will report what is wrong with it."""
    with suppress(CharterError, UsageError):
        return files.read(path).charter
    return None


def _trains_all_weights(node: NodeConfig, hidden: Sequence[Path]) -> bool:
    """Whether adopted weights are the run's state 0. Frozen ones are not, and might not fit into memory in float32."""
    charter = Path(node.state) / CHARTER_NAME
    with suppress(NetworkError, CharterError, UsageError), ExitStack() as look:  # the node reports these
        if not charter.exists():
            look.callback(charter.unlink, missing_ok=True)  # the node must say that it trusts on first use
            look.enter_context(PreflightProcess(node, hidden)).found()
        return not files.read(charter).charter.model.is_adapter
    return False
