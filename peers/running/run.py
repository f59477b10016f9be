"""Runs a peer from its checked options to its end. Read this file first."""

import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from datetime import datetime
from pathlib import Path

from msgspec.structs import replace

from peers.machine.contention import Contention
from peers.machine.fit import check_fit
from peers.models.hub import has_weights
from peers.models.initial_state_file import write_initial_state_from_weights
from peers.running import by_invite, cluster, configs, consent, pausing, state_folders, status, supervisor
from peers.running.options import PeerOptions, monthly_bytes
from peers.running.pausing import Hours, parse_hours
from peers.running.power.manager import PowerManager
from peers.running.screen import Screen
from peers.running.supervisor import Peer
from peers.terminal.figures import format_size
from swarm import events
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.charter.model import Model
from swarm.clock import pause_s, process_s, unix_s
from swarm.errors import CharterError, NetworkError, StateError, UsageError
from swarm.identity.key import Identity
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.data_cap import DataCap
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.node.lifecycle.preflight_process import PreflightProcess
from swarm.node.lifecycle.signals import stop_on_signals
from swarm.node.lifecycle.state_lock import StateLock
from swarm.sandbox.start import TEMPORARY

FREE_WITHIN_S = 3.0
"""A paused trainer has so long to end its step. Then it is killed, which frees the accelerator's memory."""
_LOOK_EVERY_S = 0.25
_CUT_OFF_FROM = 0.99
"""Share of the data cap at which even a hand-over ends."""


class _PlannedAnewError(Exception):
    """The charter, which the node has just fetched, calls for other settings than the peer was started with."""


def run(options: PeerOptions, screen: Screen, listeners: Sequence[Callable[[events.Stamped], None]]) -> Path | None:
    """Returns the folder of the exported Shared Base, if any. Raises a TapestryError that names the remedy."""
    state, charter = options.folder, options.folder / CHARTER_NAME
    hours = None if options.hours is None else parse_hours(options.hours)
    cap = None if options.monthly_gb is None else DataCap(state, monthly_bytes(options.monthly_gb))
    schedule = Schedule(state, hours, screen.show_idle, pausing.format_command("resume", options.state), cap)
    schedule.power = PowerManager(screen.warn, hours)
    text = configs.read_local_text(options)  # a refusal leaves no state folder
    is_compared = False

    def compare() -> Charter | None:
        if rules := _rules(charter):
            cluster.check_run(options, rules)
            screen.warn(check_fit(charter, planned))
            consent.report_disk_wear(rules, planned, screen)
        return rules

    def see(stamped: events.Stamped) -> None:
        nonlocal is_compared
        is_outdated = False
        if isinstance(stamped.event, events.CharterReady) and not is_compared:  # before the model is downloaded
            is_compared = True
            if rules := compare():
                is_outdated = configs.adapt_to_charter(node, training, planned, rules) != (node, training)
        schedule.contention.has_stepped |= isinstance(stamped.event, events.TrainingProgress)
        for listener in listeners:
            listener(stamped)
        if is_outdated:
            raise _PlannedAnewError

    def stop() -> None:
        screen.show_stopping()
        schedule.stop()

    def another() -> supervisor.Peer:
        return supervisor.Peer(replace(node, began_s=process_s()), training, see)

    with state_folders.lock(state) if options.invited else StateLock(state) as lock, ExitStack() as early:
        pausing.reset_for_start(state)
        pausing.save_limit(state, schedule.limit())
        status.save_idle_reason(state, "")
        me = Identity.load_or_make(options.key_file).peer_id
        node = configs.node_config(options, lock.descriptor)
        # The scout, the accelerator and the trainer each take seconds to start, so they start side by side.
        scout = early.enter_context(by_invite.start_preflight(options, node)) if options.invited else None
        training, device, planned = configs.trainer_config(options, me, text)
        if not options.no_trainer:
            screen.show_sandbox(training.sandbox, has_text=text is not None)
        _say_what_is_left_out(text, screen)
        if options.is_shared:
            card_bytes = training.options.device_bytes if training.options.on_accelerator else 0
            schedule.contention = Contention(card_bytes, device.uuids[: training.options.ranks], schedule.is_off_duty)
            files_of_trainer = state / TEMPORARY, state / pausing.IDLE_FILE
            threading.Thread(target=schedule.contention.watch, args=files_of_trainer, daemon=True).start()
        first = None
        if scout is not None and text is None:
            first = supervisor.Peer(node, training, see, scout)
            early.callback(first.abandon)
            first.begin()
        if scout is not None:
            node = by_invite.enter(options, node, scout, device, planned, screen)
            if options.data is not None:  # the policy may have changed while the peer waited for an answer
                before, text = text, configs.read_local_text(options)
                if before and text and (text.allowed, text.dp) != (before.allowed, before.dp):
                    training, device, planned = configs.trainer_config(options, me, text)
                    screen.show_sandbox(training.sandbox, has_text=True)
        elif charter.exists() and (rules := compare()):
            consent.ask_for_consent(options, rules, planned, screen)
        consent.remember_name(state, options.name)  # only now has the volunteer agreed
        if cap is not None:
            screen.say(
                f"traffic in the last 31 days: {format_size(cap.used_bytes())} of {format_size(cap.monthly_bytes)}"
            )
        if options.state and (options.invited or screen.console.is_terminal):  # live lines break so long a command
            screen.say(screen.how_to_stop, "dim")
        is_compared = charter.exists()
        if text is not None:
            node, training = text.add_to(node, training, screen)
        if training.adopted and has_weights(training.adopted) and (model := _model_of(node, training.hidden)):
            write_initial_state_from_weights(training.adopted, model, state, screen.say)
        ranks = training.options.devices
        if rules := _rules(charter):
            node, training = configs.adapt_to_charter(node, training, planned, rules)
        if first is not None and training.options.devices != ranks:  # its trainer has begun on all devices
            early.close()
            first = scout = None
        first = first or supervisor.Peer(node, training, see, scout)
        first.settings = node
        stop_on_signals(stop)
        if schedule.reason_to_idle():
            early.close()  # scout and trainer hold memory that a resting machine should free
            first = None
        with screen, schedule.power.watching(), suppress(_PlannedAnewError):
            return schedule.run(first, another)
        rules = files.read(charter).charter
        node, training = configs.adapt_to_charter(node, training, planned, rules)
        consent.ask_for_consent(options, rules, planned, screen)
        with screen, schedule.power.watching():
            return schedule.run(None, another)


def ask_to_take_part(options: PeerOptions, screen: Screen) -> None:
    """Only the checks and questions of a start by invite. The state folder keeps the answers. Raises as `run`."""
    text = configs.read_local_text(options)
    if options.hours is not None:
        parse_hours(options.hours)
    with state_folders.lock(options.folder) as lock:
        me, node = Identity.load_or_make(options.key_file).peer_id, configs.node_config(options, lock.descriptor)
        with by_invite.start_preflight(options, node) as scout:
            training, device, planned = configs.trainer_config(options, me, text)
            if not options.no_trainer:
                screen.show_sandbox(training.sandbox, has_text=text is not None)
            _say_what_is_left_out(text, screen)
            by_invite.enter(options, node, scout, device, planned, screen)
        consent.remember_name(options.folder, options.name)


def _say_what_is_left_out(text: configs.OwnText | configs.JobText | None, screen: Screen) -> None:
    """Comes before any question, because the answer may depend on it."""
    if isinstance(text, configs.OwnText) and text.choice.has_remarks:
        screen.show_data_selection(text.choice)


def _rules(path: Path) -> Charter | None:
    """None if the node has yet to fetch the charter, or will report what is wrong with it."""
    with suppress(CharterError, UsageError):
        return files.read(path).charter
    return None


def _model_of(node: NodeConfig, hidden: Sequence[Path]) -> Model | None:
    """The run's model, before the node has started. None if the charter cannot be had."""
    charter = Path(node.state) / CHARTER_NAME
    with suppress(NetworkError, CharterError, UsageError), ExitStack() as look:  # the node reports these
        if not charter.exists():
            look.callback(charter.unlink, missing_ok=True)  # the node must say that it trusts on first use
            look.enter_context(PreflightProcess(node, hidden)).found()
        return files.read(charter).charter.model
    return None


class Schedule:
    """Runs a peer whenever this machine is free. It leaves for a pause, a game, a suspend, its hours or its cap.

    `run` blocks until the last round or until `stop`. A signal handler may call `stop`.
    """

    def __init__(
        self, state: Path, hours: Hours | None, show: Callable[[str], None], resume: str, cap: DataCap | None = None
    ) -> None:
        """`resume` is the command line that ends a pause of this peer."""
        self._state, self._hours, self._show, self._resume = state, hours, show, resume
        self._cap = cap
        self.contention = Contention()
        self.power = PowerManager()
        self._peer: Peer | None = None
        self._is_stopped = False
        self._leaves_to_rest = False

    def stop(self) -> None:
        # The peer would take a first Ctrl+C for a second one, and cut its hand-over off.
        is_leaving = self._leaves_to_rest and not self._is_stopped
        self._is_stopped = True
        if self._peer is not None and not is_leaving:
            self._peer.stop(self.power.trainer_limit_on_stop_s)

    def reason_to_idle(self) -> str:
        """Empty if this machine may work now."""
        pausing.save_limit(self._state, limit := self.limit())
        if pausing.is_paused(self._state):
            return f"paused: this machine is free; `{self._resume}` goes on"
        return self.power.reason or limit[0]

    def limit(self) -> tuple[str, str]:
        """Any reason to rest besides a pause, and the day or time of its end if that is known."""
        return self._planned_rest() or (self.contention.reason, "")

    def is_off_duty(self) -> bool:
        """Whether the peer rests whatever its GPU does: for a pause, a suspend, a shutdown, its hours or its cap."""
        return pausing.is_paused(self._state) or bool(self.power.reason) or self._planned_rest() is not None

    def _planned_rest(self) -> tuple[str, str] | None:
        """Return the `limit` that the cap or the hours set now, if any."""
        try:
            if self._cap is not None and (day := self._cap.rests_until()):
                size = format_size(self._cap.monthly_bytes)
                return f"resting until {day}: the {size} of --monthly-gb are used up", str(day)
        except StateError as error:
            return f"resting: {error}", ""
        if self._hours is not None and not self._hours.includes(datetime.fromtimestamp(unix_s())):
            at = f"{self._hours.begin:%H:%M}"
            return f"resting until {at}: its hours are {self._hours}", at
        return None

    def run(self, first: Peer | None, another: Callable[[], Peer]) -> Path | None:
        """Runs `first`, and `another` after each rest. Returns the exported Shared Base. Raises as `Peer.run`."""
        self._peer, exported = first, None
        while not self._is_stopped:
            if self._peer is not None:
                pausing.save_idle(self._state, idle=False)
                if not self._ends_for_a_rest(self._peer) or self._is_stopped:
                    return self._peer.exported
                pausing.save_idle(self._state, idle=True)
                self._peer, exported = None, self._peer.exported
            elif reason := self.reason_to_idle():
                self._show(reason)
                status.save_idle_reason(self._state, reason)
                pause_s(_LOOK_EVERY_S)
            else:
                self._show("starting")
                status.save_idle_reason(self._state, "")
                self._peer = another()
        return exported

    def _ends_for_a_rest(self, peer: Peer) -> bool:
        """Runs one peer to its end."""
        has_ended = threading.Event()

        def watch() -> None:
            while not self.reason_to_idle() or self._is_stopped:
                if has_ended.wait(_LOOK_EVERY_S):
                    return
            self._leaves_to_rest, is_paused = True, pausing.is_paused(self._state) or self.contention.reason
            peer.stop(FREE_WITHIN_S if is_paused else None)
            # A voter's node may hand over for longer. On a busy machine even a killed trainer takes seconds to end.
            while is_paused and not has_ended.wait(_LOOK_EVERY_S):
                if peer.is_machine_free:
                    pausing.save_idle(self._state, idle=True)
                    break
            with suppress(StateError):
                while self._cap is not None and not has_ended.wait(_LOOK_EVERY_S):
                    if self._cap.used_bytes() >= _CUT_OFF_FROM * self._cap.monthly_bytes:
                        peer.stop()  # the second call ends it at once

        threading.Thread(target=watch, daemon=True).start()
        try:
            with self.power.attending(peer):
                peer.run()
        finally:
            has_ended.set()
        rests, self._leaves_to_rest = self._leaves_to_rest, False
        return rests
