"""Runs one peer from typed settings to its end, for `tapestry peer` and `tapestry join`.

    prepare    the device, the room on this machine, the data with its policy, and the key; nothing is sent yet
    run        the node and the trainer, whose events go to the caller

Modules that load slowly are imported where they are needed, so that a refusal comes at once.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec
from rich.console import Console

from peers.machine.accelerator import Choice as DeviceChoice
from peers.machine.accelerator import Split, devices_to_use, find
from peers.machine.fit import Planned, check_fit
from peers.machine.needs import Choices
from peers.machine.resources import room_here
from swarm import events
from swarm.errors import UsageError
from swarm.node.paths import CHARTER_NAME, DEFAULT_DISK_GB, IDENTITY_NAME
from swarm.sandbox.levels import NONE
from swarm.sandbox.places import program

if TYPE_CHECKING:
    from peers.data.handover import Given
    from peers.running.supervisor import Peer, Training
    from swarm.node.config import NodeConfig
    from swarm.node.scouting import Scout


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The user's choices for a peer; the fields are the options of `tapestry peer`."""

    join: Sequence[str]
    data: Path | None = None
    """None: the peer trains on the run's own corpora."""
    data_disk_gb: float = DEFAULT_DISK_GB
    """Disk space for the run's corpora, in GB."""
    state: Path
    policy: Path | None = None
    jurisdiction: str | None = None
    passport: Path | None = None
    identity: Path | None = None
    listen: Sequence[str] = ()
    announce: Sequence[str] = ()
    max_rounds: int | None = None
    adopt: Path | None = None
    checkpoints: int = 2
    archive: bool = False
    restart: Path | None = None
    run_id: str | None = None
    trainer: str | None = None
    seed: int = 0
    threads: int = 1
    device: DeviceChoice = "auto"
    devices: int | None = None
    """None: all accelerators."""
    split: Split = "auto"
    inner_state: Literal["full", "8bit"] = "full"
    sinks: Sequence[str] = ()
    anyway: bool = False
    upload_bps: int = 0
    """Upload limit in bits a second; 0: none."""


class Summary:
    """A summary of a peer's events."""

    def __init__(self) -> None:
        self.round = 0
        self.fields: dict[str, Any] = {
            "peer_id": None,
            "run_id": None,
            "rounds_committed": 0,
            "base_digest": None,
            "bytes_sent": {},
        }
        """The fields that `--json` prints."""

    def see(self, event: events.AnyEvent) -> None:
        match event:
            case events.NodeStarted():
                self.fields.update(peer_id=event.peer, run_id=event.run_id)
            case events.Reachable():
                self.fields.update(reachable=event.how, relays=list(event.relays))
            case events.StateReady() | events.RoundCommitted() | events.RoundRejected():
                self.round = event.round
                digest = event.digest if isinstance(event, events.StateReady) else event.state_digest
                self.fields.update(rounds_committed=event.round, base_digest=digest)
            case events.BytesOut():
                self.fields.update(bytes_sent=event.by_kind)
            case _:
                pass


@dataclass(frozen=True)
class Prepared:
    """A peer that is ready to start, any number of times."""

    settings: "NodeConfig"
    training: "Training"
    planned: Planned
    is_known: bool
    """Whether the state folder already held the run's charter, which was then compared with the machine."""
    console: Console

    def peer(self, on_event: Callable[[events.Stamped], None], scout: "Scout | None" = None) -> "Peer":
        """The peer, not running yet. `scout` becomes its node, if given.

        A newcomer's machine is compared with the charter before a state is fetched.
        """
        from peers.running.supervisor import Peer

        def take(stamped: events.Stamped) -> None:
            if isinstance(stamped.event, events.CharterReady) and not self.is_known:
                check_size(Path(stamped.event.path), self.planned, self.console)
            on_event(stamped)

        return Peer(self.settings, self.training, take, scout)


def check_size(charter: Path, planned: Planned, console: Console) -> None:
    """Prints warnings for tight resources. Raises DeviceError if the run cannot work here."""
    for text in check_fit(charter, planned):
        console.print(text, style="yellow", markup=False, emoji=False, highlight=False, soft_wrap=True)


def prepare(wanted: Settings, console: Console, lock_fd: int = -1) -> Prepared:
    """Checks the machine and the data, and prints which data the peer will train on.

    `lock_fd` is the descriptor of the state folder's lock, if the caller already holds it.

    Raises:
        TapestryError: this peer cannot start; the message has a remedy.
    """
    from peers.running.supervisor import script_words

    own_words = script_words(wanted.trainer)
    given_folders = [folder for folder in (wanted.data, wanted.adopt) if folder is not None]
    shown = [*given_folders, *map(Path, program(own_words))]
    computes_on = find(wanted.device, shown)
    devices = devices_to_use(computes_on, wanted.devices, is_own_script=bool(own_words))
    choices = Choices(
        devices=devices,
        on_accelerator=computes_on.kind != "cpu",
        own_trainer=wanted.trainer is not None,
        inner_state=wanted.inner_state,
        checkpoints=wanted.checkpoints,
    )
    planned = Planned(room=room_here(wanted.state, computes_on, devices), choices=choices, anyway=wanted.anyway)
    is_known = (wanted.state / CHARTER_NAME).exists()
    if is_known:  # from an earlier start; a newcomer gets the charter from other peers
        check_size(wanted.state / CHARTER_NAME, planned, console)

    from peers.data.batches import own_seed
    from peers.models.brought import bring
    from peers.running.supervisor import Training
    from swarm.charter.documents import read_document
    from swarm.charter.restart import MAX_RESTART_BYTES
    from swarm.charter.restart import decode as read_restart_file
    from swarm.clock import process_began_s
    from swarm.errors import CharterError
    from swarm.identity.key import Identity
    from swarm.node.config import ANY_PORT, NodeConfig

    if wanted.restart is not None:
        read_restart_file(read_document(wanted.restart, MAX_RESTART_BYTES, CharterError))
    settings = NodeConfig(
        join=tuple(wanted.join),
        state=str(wanted.state.absolute()),
        identity=_absolute(wanted.identity),
        passport=_absolute(wanted.passport),
        jurisdiction=None if wanted.jurisdiction is None else wanted.jurisdiction.strip().upper(),
        restart=_absolute(wanted.restart),
        run_id=wanted.run_id,
        began_s=process_began_s(),
        max_rounds=wanted.max_rounds,
        checkpoints=wanted.checkpoints,
        archive=wanted.archive,
        listen=tuple(wanted.listen) or ANY_PORT,
        announce=tuple(wanted.announce),
        lock_fd=lock_fd,
        upload_bps=wanted.upload_bps,
    )
    text = (
        _provided_text(wanted, settings) if wanted.data is None else _own_text(wanted, wanted.data, settings, console)
    )
    own_key = wanted.state / IDENTITY_NAME
    me = Identity.load_or_make(own_key) if wanted.identity is None else Identity.load(wanted.identity)
    bring(wanted.adopt, wanted.state, partial(console.print, markup=False, emoji=False, highlight=False))
    training = Training(
        given=text.given,
        seed=own_seed(wanted.seed, me.peer_id),
        threads=wanted.threads,
        device=computes_on.kind,
        devices=devices if text.settings.dp is None else 1,
        split=wanted.split,
        inner_state=wanted.inner_state,
        adopted=None if wanted.adopt is None else wanted.adopt.absolute(),
        data=None if wanted.data is None else wanted.data.absolute(),
        packed=text.packed,
        required=text.required,
        dp=text.settings.dp,
        command=own_words,
    )
    return Prepared(settings=text.settings, training=training, planned=planned, is_known=is_known, console=console)


@dataclass(frozen=True)
class _Text:
    settings: "NodeConfig"
    """With the restrictions of the text."""
    given: "Given"
    required: str = NONE
    """The policy forbids training below this isolation level."""
    packed: Path | None = None
    """The folder in which the trainer keeps the text as tokens."""


def _provided_text(wanted: Settings, settings: "NodeConfig") -> _Text:
    """The run's own corpora, which the charter labels once it is here.

    Raises:
        UsageError: an option needs `--data`.
        StateError: the state folder cannot be made.
    """
    from peers.data.handover import Given
    from swarm.state.disk import told

    for option, typed in (("--trainer", wanted.trainer), ("--policy", wanted.policy), ("--sink", wanted.sinks)):
        if typed:
            raise UsageError(f"{option} is for text of your own, with a policy: give --data as well")
    with told(wanted.state):
        wanted.state.mkdir(parents=True, exist_ok=True)
    room = msgspec.structs.replace(settings, corpora_bytes=max(1, round(wanted.data_disk_gb * 1e9)))
    return _Text(room, Given(trained=()))


def _own_text(wanted: Settings, data: Path, settings: "NodeConfig", console: Console) -> _Text:
    """The text in a data folder that the policy lets this peer train on. The choice is printed on the console.

    Raises:
        TapestryError: the text cannot be used.
    """
    from peers.data.choice import choose
    from peers.data.fingerprint import data_used, digest_of
    from peers.data.gather import DataFile
    from peers.data.handover import Given
    from peers.data.progress import shown_progress
    from peers.data.shards.own import place_for
    from peers.running.sinks import parse_sink
    from swarm.clock import unix_s
    from swarm.errors import PolicyError
    from swarm.sovereignty.attestation import Refused, attest
    from swarm.sovereignty.lattice import join_all, restrictions_of
    from swarm.sovereignty.reasons import Reason
    from swarm.sovereignty.uses import Privacy
    from swarm.state.policies import keep_policy

    # A user's own script sees the whole folder, so all of it must be for training.
    choice = choose(data, wanted.policy, shows_all=wanted.trainer is not None)
    rules, labelled, held_out = choice.rules, choice.trained, choice.held_out
    services = tuple(parse_sink(text, rules.figures_to) for text in wanted.sinks)
    bound = join_all(restrictions_of(file.dataset, rules.isolation) for file in labelled)
    if Privacy.ENCLAVE in bound.privacy and isinstance(answer := attest(None, None, unix_s()), Refused):
        raise PolicyError(answer.reason, Reason.PRIVACY_MISSING)
    keep_policy(wanted.state, rules)
    console.print(choice.sentence, markup=False, emoji=False, highlight=False, soft_wrap=True)
    with shown_progress(console, "reading the data", choice.size_bytes) as progress:
        used = data_used(data, labelled, wanted.state, progress)
    for name in choice.silent:
        console.print(f"no quality votes rest on {name}: it is private or under a privacy tier", markup=False)
    bound_settings = msgspec.structs.replace(
        settings,
        policy=rules.digest,
        restrictions=bound,
        held_out=join_all(restrictions_of(file.dataset, rules.isolation) for file in held_out) if held_out else None,
        # A user's own script makes no receipts for differential privacy, so its data must not demand it.
        dp=rules.dp if Privacy.DP in bound.privacy and wanted.trainer is None else None,
        data=used,
        services=services,
        figures_to=rules.figures_to,
    )
    given = Given(
        trained=tuple(map(DataFile.of, labelled)),
        held_out=tuple(map(DataFile.of, held_out)),
        rules=rules,
        digest=digest_of(used),
    )
    is_packed = wanted.trainer is None and bound_settings.dp is None
    return _Text(bound_settings, given, rules.isolation, place_for(wanted.state, data) if is_packed else None)


def what_is_left(state: Path, round_number: int, exported: Path | None) -> str:
    """The place of the Shared Base after a peer has ended, if the peer had one."""
    from swarm.state.store import snapshot_rounds

    if exported is None and not snapshot_rounds(state):
        return f"ended before there was a Shared Base in {state}"
    unexported = f"in {state}, not exported for transformers; `tapestry export` writes it"
    return f"Shared Base of round {round_number}: {exported or unexported}"


def _absolute(path: Path | None) -> str | None:
    return None if path is None else str(path.absolute())
