"""Runs a peer from its checked options to its end. Read this file first.

`run` prepares the settings of the node and the trainer, and asks for the user's consent. It then hands over to
`Schedule`, which starts a `supervisor.Peer` whenever the machine is free, and stops it whenever the machine is needed
for something else.

With an invite, the charter is not known at first. A *preflight* process fetches it, so that the user can see what the
run will cost, and then becomes the node.
"""

import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path

from msgspec.structs import replace

from peers.data.choice import DataSelection
from peers.data.new_files import watch_for_new_files
from peers.machine.accelerator import Device
from peers.machine.contention import Contention
from peers.machine.fit import PlannedPeer, check_fit
from peers.models.hub import has_weights
from peers.models.initial_state_file import write_initial_state_from_weights
from peers.running import by_invite, cluster, configs, consent, pausing, state_folders, status, supervisor, withdrawals
from peers.running.exposed_keys import warn_of_exposed_keys
from peers.running.local_runs import LocalRun
from peers.running.local_text import JobText, OwnText, read_local_text
from peers.running.offline_rest import OfflineRest, ask_whether_rest_is_over
from peers.running.options import PeerOptions, monthly_bytes
from peers.running.pausing import parse_hours
from peers.running.power.manager import PowerManager
from peers.running.run_summary import kept_text_bytes
from peers.running.schedule import Schedule
from peers.running.screen import Screen
from peers.running.supervisor import Peer
from peers.running.trainer_launch import TrainerLaunch
from peers.terminal.figures import format_size
from swarm import events
from swarm.charter import files
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter
from swarm.charter.model import Model
from swarm.clock import process_s
from swarm.errors import CharterError, NetworkError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.data_cap import DataCap
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.node.lifecycle.preflight_process import PreflightProcess
from swarm.node.lifecycle.signals import stop_on_signals
from swarm.node.lifecycle.spawn import CUT_OFF
from swarm.node.lifecycle.state_lock import StateLock
from swarm.platform.files import remove_file
from swarm.sandbox.levels import NONE
from swarm.sandbox.start import TEMPORARY
from swarm.sovereignty.labels import Label
from swarm.sovereignty.worldwide import warn_of_worldwide_updates

Listener = Callable[[events.Stamped], None]


class _SettingsOutdatedError(Exception):
    """The charter, which the node has just fetched, calls for other settings, or for the user's consent."""


def run(options: PeerOptions, screen: Screen, listeners: Sequence[Listener]) -> Path | None:
    """Take part in a run until it ends or the user stops the peer, and pass every event to the listeners.

    Returns:
        The folder of the exported Shared Base, if there is one.

    Raises:
        TapestryError: The peer cannot start or has failed. The message names the remedy.
    """
    return _Session(options, screen, listeners).run()


class _Session:
    """One invocation of `tapestry join`, whose settings are refined as it learns about the machine and the run."""

    # These are set by `run`, once the state folder is locked.
    _node: NodeConfig
    _training: TrainerLaunch
    _device: Device
    _planned: PlannedPeer

    def __init__(self, options: PeerOptions, screen: Screen, listeners: Sequence[Listener]) -> None:
        self._options = options
        self._screen = screen
        self._listeners = listeners
        self._state = options.folder
        self._charter_file = self._state / CHARTER_NAME
        self._is_charter_checked = False

        hours = None if options.hours is None else parse_hours(options.hours)
        self._cap = None if options.monthly_gb is None else DataCap(self._state, monthly_bytes(options.monthly_gb))
        resume_command = pausing.format_command("resume", options.state)
        self._schedule = Schedule(self._state, hours, screen.show_idle, resume_command, self._cap)
        self._schedule.power = PowerManager(screen.warn, hours)
        self._schedule.rest = OfflineRest(lambda: ask_whether_rest_is_over(self._node, self._training.hidden))

        # This comes before the lock, so that unusable text leaves no state folder behind.
        self._text = read_local_text(options)

    def run(self) -> Path | None:
        """Lock the state folder, prepare the peer, and run it on its schedule."""
        schedule = self._schedule
        lock = state_folders.lock(self._state) if self._options.invited else StateLock(self._state)
        with lock, ExitStack() as early_processes:
            pausing.reset_for_start(self._state)
            pausing.save_idle_cause(self._state, schedule.idle_cause())
            status.save_idle_reason(self._state, "")

            if isinstance(self._text, OwnText):
                schedule.withdrawals = withdrawals.WithdrawalWatch(self._state, self._reselect_data)
            withdrawals.carry_out(self._state)

            first_peer: Peer | None = self._prepare_first_peer(lock, early_processes)
            stop_on_signals(self._stop)
            if schedule.reason_to_idle():
                early_processes.close()  # They hold memory that an idle machine should free.
                first_peer = None

            try:
                return self._run_on_schedule(first_peer)
            except _SettingsOutdatedError:
                pass  # The node has fetched a charter that needs other settings, so start again with those.

            charter = _read_charter(self._state)
            self._adapt_to(charter)
            consent.ask_for_consent(self._options, charter, self._planned, self._screen, _label_of(self._text))
            return self._run_on_schedule(first_peer=None)

    def _run_on_schedule(self, first_peer: Peer | None) -> Path | None:
        watch = self._schedule.withdrawals
        with (
            self._screen,
            self._schedule.power.watching(),
            watch_for_new_files(self._state, self._screen.warn),
            nullcontext() if watch is None else watch.announced(),
        ):
            return self._schedule.run(first_peer, self._new_peer)

    def _prepare_first_peer(self, lock: StateLock, early_processes: ExitStack) -> Peer:
        """Work out all settings, ask for consent, and return the peer that runs first.

        The preflight process, the accelerator and the trainer each take seconds to start, so they start side by side,
        before the user has agreed. Closing `early_processes` ends them.
        """
        options = self._options
        peer_id = Identity.load_or_make(options.key_file).peer_id
        self._node = configs.node_config(options, lock.descriptor)
        preflight = None
        if options.invited:
            preflight = early_processes.enter_context(by_invite.start_preflight(options, self._node))

        self._training, self._device, self._planned = configs.trainer_config(options, peer_id, self._text)
        _show_sandbox_and_omissions(options, self._training, self._text, self._screen)
        if options.is_shared:
            self._watch_for_contention()

        # A peer with text of its own cannot start its trainer yet, because the list of its files comes after consent.
        early_peer = None
        if preflight is not None and self._text is None:
            early_peer = supervisor.Peer(self._node, self._training, self._on_event, preflight)
            early_processes.callback(early_peer.abandon)
            early_peer.begin()

        self._ask_for_consent(preflight, peer_id)
        self._show_hints()
        self._is_charter_checked = self._charter_file.exists()
        self._prepare_local_files()

        devices_before = self._training.options.devices
        charter = _try_read_charter(self._state)
        if charter:
            self._adapt_to(charter)
        if early_peer is not None and self._training.options.devices != devices_before:
            early_processes.close()  # Its trainer has started on all devices, which this charter does not suit.
            early_peer = None
            preflight = None

        peer = early_peer or supervisor.Peer(self._node, self._training, self._on_event, preflight)
        peer.settings = self._node
        return peer

    def _adapt_to(self, charter: Charter) -> None:
        self._node, self._training = configs.adapt_to_charter(self._node, self._training, self._planned, charter)
        self._schedule.write_cap.plan(charter, self._planned)

    def _watch_for_contention(self) -> None:
        """Start the thread that notices when the owner needs the machine, for example for a game."""
        setup = self._training.options
        card_bytes = setup.device_bytes if setup.on_accelerator else 0
        contention = Contention(card_bytes, self._device.uuids[: setup.ranks], self._schedule.is_off_duty)
        self._schedule.contention = contention
        trainer_files = (self._state / TEMPORARY, self._state / pausing.IDLE_FILE)
        threading.Thread(target=contention.watch, args=trainer_files, daemon=True).start()

    def _ask_for_consent(self, preflight: PreflightProcess | None, peer_id: PeerId) -> None:
        """Show what the run will cost, as far as it is known, and end the command if the user declines."""
        options = self._options
        label = _label_of(self._text)
        if preflight is not None:
            selection = _selection_of(self._text)
            self._node = by_invite.ask_to_join(
                options, self._node, preflight, self._device, self._planned, self._screen, selection, label
            )
            if options.data is not None:
                self._reread_policy(peer_id)
        elif self._charter_file.exists():
            charter = self._check_charter()
            if charter:
                consent.ask_for_consent(options, charter, self._planned, self._screen, label)
        consent.remember_name(self._state, options.name)  # Only now has the volunteer agreed.

    def _reread_policy(self, peer_id: PeerId) -> None:
        """Follow changes that were made to the data policy while the peer waited for an answer."""
        old = self._text
        new = read_local_text(self._options)
        self._text = new
        if old and new and (new.allowed, new.dp) != (old.allowed, old.dp):
            self._training, self._device, self._planned = configs.trainer_config(self._options, peer_id, new)
            self._screen.show_sandbox(self._training.sandbox, has_text=True)

    def _show_hints(self) -> None:
        screen = self._screen
        if self._cap is not None:
            used = format_size(self._cap.used_bytes())
            screen.print(f"traffic in the last 31 days: {used} of {format_size(self._cap.monthly_bytes)}")
        # With --state the command is long, and the live display would break it into lines.
        if self._options.state and (self._options.invited or screen.console.is_terminal):
            screen.print(screen.how_to_stop, "dim")

    def _prepare_local_files(self) -> None:
        """Read the peer's own text, and take the initial weights from `--adopt` to spare their download."""
        if self._text is not None:
            self._node, self._training = self._text.add_to(self._node, self._training, self._screen)

        adopted = self._training.adopted
        if adopted and has_weights(adopted):
            model = _look_up_model(self._node, self._training.hidden)
            if model:
                with self._screen.waiting("taking the first weights"):
                    write_initial_state_from_weights(adopted, model, self._state, self._screen.print)

    def _reselect_data(self) -> None:
        """Change the settings of the next peer, because data has been withdrawn."""
        assert isinstance(self._text, OwnText), "only a data folder is watched"
        self._screen.warn(
            ["data was withdrawn: what this peer had not sent is dropped, and it starts again without it"]
        )
        self._node, self._training = self._text.add_to(self._node, self._training, self._screen)

    def _check_charter(self) -> Charter | None:
        """Check that this machine suits the stored charter, and return the charter if it can be read."""
        charter = _try_read_charter(self._state)
        if charter:
            cluster.check_run(self._options, charter)
            self._screen.warn(check_fit(charter, self._planned, kept_text_bytes(self._options, charter)))
            consent.report_disk_wear(charter, self._planned, self._screen)
            self._screen.warn(warn_of_worldwide_updates(_label_of(self._text), charter))
        return charter

    def _on_event(self, stamped: events.Stamped) -> None:
        """Pass an event on. A newly fetched charter is checked here, before the node downloads the model."""
        is_about_hand_over = isinstance(stamped.event, events.HandOverBegan) or stamped.event == CUT_OFF
        if is_about_hand_over and self._schedule.is_killing_peer:
            return  # The peer starts again by itself in a moment, so the advice in these would mislead.

        is_outdated = False
        if isinstance(stamped.event, events.CharterReady) and not self._is_charter_checked:
            self._is_charter_checked = True
            charter = self._check_charter()
            if charter:
                needed = configs.adapt_to_charter(self._node, self._training, self._planned, charter)
                needs_consent = consent.needs_worldwide_consent(self._options, charter, _label_of(self._text))
                is_outdated = needed != (self._node, self._training) or (needs_consent and self._screen.can_ask)

        if isinstance(stamped.event, events.RulesInForce):  # An amendment may change how often a round writes.
            charter = _try_read_charter(self._state)
            if charter:
                self._schedule.write_cap.plan(charter, self._planned)
        if isinstance(stamped.event, events.TrainingProgress):
            self._schedule.contention.has_stepped = True
        self._schedule.write_cap.see(stamped.event)
        if self._options.is_shared:
            self._schedule.rest.see(stamped.event)
        for listener in self._listeners:
            listener(stamped)
        if is_outdated:
            raise _SettingsOutdatedError

    def _stop(self) -> None:
        self._screen.show_stopping()
        self._schedule.stop()

    def _new_peer(self) -> Peer:
        return supervisor.Peer(replace(self._node, began_s=process_s()), self._training, self._on_event)


def ask_to_take_part(options: PeerOptions, screen: Screen) -> None:
    """Make only the checks and ask only the questions of a start by invite, for `tapestry service install`.

    The state folder keeps the answers. The errors are those of `run`.
    """
    text = read_local_text(options)
    if options.hours is not None:
        parse_hours(options.hours)

    with state_folders.lock(options.folder) as lock:
        peer_id = Identity.load_or_make(options.key_file).peer_id
        node = configs.node_config(options, lock.descriptor)
        with by_invite.start_preflight(options, node) as preflight:
            training, device, planned = configs.trainer_config(options, peer_id, text)
            _show_sandbox_and_omissions(options, training, text, screen)
            by_invite.ask_to_join(
                options, node, preflight, device, planned, screen, _selection_of(text), _label_of(text)
            )
        consent.remember_name(options.folder, options.name)


def _show_sandbox_and_omissions(
    options: PeerOptions,
    training: TrainerLaunch,
    text: OwnText | JobText | None,
    screen: Screen,
) -> None:
    """Show the sandbox and the omitted files. Call this before any question, as the answer may depend on it."""
    if not options.no_trainer:
        screen.show_sandbox(training.sandbox, has_text=text is not None)
    if training.command and training.sandbox.level != NONE:  # Without a sandbox, a script can read every file.
        screen.warn(warn_of_exposed_keys(options, training.command))
    if isinstance(text, OwnText) and text.selection.has_remarks:
        screen.show_data_selection(text.selection)


def _selection_of(text: OwnText | JobText | None) -> DataSelection | None:
    return text.selection if isinstance(text, OwnText) else None


def _label_of(text: OwnText | JobText | None) -> Label:
    return Label.OPEN if text is None else text.label


def _read_charter(state: Path) -> Charter:
    """Return the charter in a state folder, with the amendments that its node has seen."""
    founding_rules = Rules.genesis(files.read(state / CHARTER_NAME).charter)
    return LocalRun(founding_rules.run_id, (state,)).apply_documents(founding_rules).charter


def _try_read_charter(state: Path) -> Charter | None:
    """Return that charter, or None if the node has yet to fetch it or will report what is wrong with it."""
    with suppress(CharterError, UsageError):
        return _read_charter(state)
    return None


def _look_up_model(node: NodeConfig, hidden: Sequence[Path]) -> Model | None:
    """Return the run's model before the node has started, or None if the charter cannot be obtained."""
    charter_file = Path(node.state) / CHARTER_NAME
    with suppress(NetworkError, CharterError, UsageError), ExitStack() as stack:  # The node will report these.
        if not charter_file.exists():
            # Remove the fetched charter again, so that the node itself reports that it trusts it on first use.
            stack.callback(remove_file, charter_file, missing_ok=True)
            stack.enter_context(PreflightProcess(node, hidden)).found()
        return files.read(charter_file).charter.model
    return None
