"""Turns a peer's options and its data into the settings of its node and of its trainer. Sends nothing."""

import os
from collections.abc import Collection
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import Literal
from urllib.parse import urlsplit, urlunsplit

import msgspec

from peers.data.batches import own_seed
from peers.data.choice import require_state_outside, select_data
from peers.data.fingerprint import data_used, digest_of
from peers.data.gather import DataFile
from peers.data.handover import TrainerData
from peers.data.progress import show_progress
from peers.data.shards.own import create_copy_folder
from peers.machine.accelerator import Device, cpu, devices_to_use
from peers.machine.discovery import find
from peers.machine.fit import Planned
from peers.machine.resources import room_here, spare_cores
from peers.machine.sandbox_level import HIGHEST, Allowed, choose_level
from peers.machine.trainer_memory import Choices
from peers.machine.trainer_options import TrainerOptions
from peers.models.locate import resolve
from peers.models.lora.frozen_sources import estimate_local_bytes
from peers.running import cluster
from peers.running.checks import parse_trainer_command
from peers.running.options import PeerOptions, checkpoint_bytes, memory_limit_bytes, monthly_bytes, parse_sandbox_level
from peers.running.screen import Screen
from peers.running.supervisor import TrainerLaunch
from swarm.charter.manifest import Charter
from swarm.clock import process_began_s, unix_s
from swarm.errors import PolicyError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.net.web import parse_address
from swarm.node.lifecycle.config import ANY_PORT, NodeConfig, Service
from swarm.node.sinks.keys import TRACKIO_ADDRESS, WANDB_KEY, key_of
from swarm.sandbox.places import program_paths
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.attestation import Refused, attest
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions, join_all, restrictions_of
from swarm.sovereignty.policy import Policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use
from swarm.storage.policies import keep_policy

_WANDB_ADDRESS = "WANDB_BASE_URL"
_WANDB_DEFAULT = "https://api.wandb.ai"
_KINDS: dict[str, Literal["wandb", "trackio"]] = {"wandb": "wandb", "trackio": "trackio"}
_MAX_PROJECT_CHARACTERS = 128


def parse_sink(text: str, named: Collection[str]) -> Service:
    """Parses `wandb:PROJECT` or `trackio:PROJECT`. Addresses and keys are in the environment, as for the services'
    libraries.

    Args:
        named: addresses to which the policy lets figures go.

    Raises:
        UsageError: the text has another form, or the environment lacks an address or a key.
        PolicyError: the policy does not name the address.
    """
    word, _, project = text.partition(":")
    kind = _KINDS.get(word)
    if kind is None or not project.strip() or not project.isprintable():
        raise UsageError(f"--sink: {text!r} is not of the form {' or '.join(f'{kind}:PROJECT' for kind in _KINDS)}")
    if len(project) > _MAX_PROJECT_CHARACTERS:
        raise UsageError(f"--sink: a project's name has at most {_MAX_PROJECT_CHARACTERS} characters")
    address = _address(kind)
    origin = parse_address(address).origin
    if kind == "wandb" and not key_of(kind, os.environ):
        raise UsageError(f"--sink {text}: {WANDB_KEY} is not in the environment")
    if origin not in named:
        raise PolicyError(
            f'no figures may go to {origin}: the policy does not say so; add figures_to = ["{origin}"] beside version',
            Reason.SERVICE_NOT_NAMED,
        )
    return Service(kind=kind, project=project, address=address)


def _address(kind: str) -> str:
    if kind == "wandb":
        return os.environ.get(_WANDB_ADDRESS) or _WANDB_DEFAULT
    text = os.environ.get(TRACKIO_ADDRESS, "")
    if not text:
        raise UsageError(f"--sink trackio: {TRACKIO_ADDRESS} is not in the environment")
    parts = urlsplit(text)
    return urlunsplit((parts.scheme, parts.netloc, parts.path, "", ""))


def node_config(options: PeerOptions, lock_fd: int) -> NodeConfig:
    """`lock_fd` is the descriptor of the state folder's lock."""
    return NodeConfig(
        join=options.addresses,
        state=str(options.folder.absolute()),
        identity=options.identity and str(options.identity.absolute()),
        passport=options.passport and str(options.passport.absolute()),
        restart=options.restart and str(options.restart.absolute()),
        jurisdiction=options.jurisdiction,
        run_id=options.invited.run_id if options.invited else options.run_id,
        began_s=process_began_s(),
        has_trainer=not options.no_trainer,
        is_gateway=options.cluster is not None,
        is_part_time=options.hours is not None or options.monthly_gb is not None,
        max_rounds=options.max_rounds,
        checkpoints=options.checkpoints,
        checkpoint_bytes=checkpoint_bytes(options.checkpoint_disk),
        archive=options.archive,
        listen=tuple(options.listen or ANY_PORT),
        announce=tuple(options.announce or ()),
        forward_port=options.forward_port,
        lock_fd=lock_fd,
        needs_frozen=not options.no_trainer,
        upload_bps=options.upload_bps,
        monthly_bytes=monthly_bytes(options.monthly_gb),
        corpora_bytes=round(options.data_disk * 1e9) if options.takes_corpora else 0,
    )


def trainer_config(
    options: PeerOptions, me: PeerId, text: "OwnText | JobText | None"
) -> tuple[TrainerLaunch, Device, Planned]:
    """The trainer's settings, its device, and the machine's room.

    Raises:
        TapestryError: the device does not start, or only in a sandbox that the text does not allow.
    """
    command = parse_trainer_command(options.trainer)
    adopted = options.adopt and resolve(options.adopt, weights=False).folder.absolute()
    # The trials see folders of the same file systems as the trainer: some of them allow no overlay.
    shown = [
        *filter(None, (None if options.cluster else options.data, adopted)),
        options.folder,
        *map(Path, program_paths(command)),
    ]
    device = find("cpu" if options.no_trainer or options.cluster else options.device, shown)
    ranks = devices_to_use(
        device, 1 if options.memory_mode == "streamed" else options.devices, is_own_script=bool(command)
    )
    is_private = text is not None and text.dp is not None
    sandbox = HIGHEST
    if not options.no_trainer:
        allowed = replace(text.allowed if text else Allowed(is_open=True), typed=parse_sandbox_level(options.sandbox))
        sandbox = choose_level(device, 1 if is_private else ranks, allowed, shown, needs_all=bool(options.devices))
    if is_private and ranks > 1:
        sandbox = replace(sandbox, fewer=f"differential privacy trains on one device, not on {ranks}")
    room = room_here(options.folder, device, memory_limit_bytes(options.memory_gb))
    threads = options.threads or (spare_cores() if options.is_shared and device.kind == "cpu" else 1)
    settled = replace(options, seed=own_seed(options.seed, me), devices=sandbox.ranks, threads=threads)
    choices = Choices(
        **{field.name: getattr(settled, field.name) for field in fields(TrainerOptions)},
        found_kind=device.kind,
        on_accelerator=device.kind != "cpu",
        device_bytes=device.memory_bytes,
        has_bf16="bf16" in device.precisions,
        memory_bytes=room.planned_bytes or cpu().memory_bytes,
        has_trainer=not options.no_trainer,
        own_trainer=bool(command),
        is_gateway=options.cluster is not None,
        is_shared=options.is_shared,
        is_private=is_private,
        dp=None if text is None else text.dp,
    )
    data, folder = options.data and options.data.absolute(), options.cluster and options.cluster.resolve()
    training = TrainerLaunch(
        TrainerData(trained=()),
        data,
        options=choices,
        adopted=adopted,
        command=command,
        sandbox=sandbox,
        cluster=folder,
    )
    here = partial(estimate_local_bytes, options.folder, adopted)
    planned = Planned(
        room=room, choices=choices, upload_bps=options.upload_bps, anyway=options.anyway, frozen_here=here
    )
    return training, device, planned


def adapt_to_charter(
    node: NodeConfig, training: TrainerLaunch, planned: Planned, charter: Charter
) -> tuple[NodeConfig, TrainerLaunch]:
    """Both settings with the placement and the ranks that suit this charter."""
    needs = planned.needs(charter)
    if needs.memory_mode == "streamed" and training.options.ranks > 1:
        training = replace(training, options=replace(training.options, devices=1, memory_mode="streamed"))
    return msgspec.structs.replace(node, placement=needs.placement), training


def read_local_text(options: PeerOptions) -> "OwnText | JobText | None":
    """None if the peer has no text of its own. Writes nothing. Raises TapestryError if the text cannot be used."""
    if options.cluster is not None:
        return JobText(options)
    return None if options.data is None else OwnText(options, options.data)


def _allowed(rules: Policy, bound: Restrictions) -> Allowed:
    """Raises PolicyError if the text demands an enclave."""
    if Privacy.ENCLAVE in bound.privacy and isinstance(answer := attest(None, None, unix_s()), Refused):
        raise PolicyError(answer.reason, Reason.PRIVACY_MISSING)
    # Every data set counts, whatever its use: the trainer can read the whole folder.
    is_open = all(dataset.label is Label.OPEN for dataset in rules.datasets) and not bound.privacy
    return Allowed(is_open=is_open, required=rules.isolation)


class JobText:
    """The text of a cluster's job, of which this peer knows only the policy."""

    dp = None

    def __init__(self, options: PeerOptions) -> None:
        self._state, self._rules = options.folder, cluster.read_job_policy(options)
        self._bound, self._held_out = cluster.job_restrictions(self._rules)
        self._services = tuple(parse_sink(text, self._rules.figures_to) for text in options.sink or ())
        self.allowed = _allowed(self._rules, self._bound)

    def add_to(self, node: NodeConfig, training: TrainerLaunch, screen: Screen) -> tuple[NodeConfig, TrainerLaunch]:
        """The data sets go on record by their names, without digests or sizes."""
        rules = self._rules
        keep_policy(self._state, rules)
        if names := ", ".join(dataset.name for dataset in rules.datasets):
            screen.say(f"the job's text counts as {self._bound.label}, since all of these data sets bind it: {names}")
        else:
            screen.warn(["no policy: the job's text counts as open data (--data labels it)"])
        node = msgspec.structs.replace(
            node,
            policy=rules.digest,
            restrictions=self._bound,
            held_out=self._held_out,
            data=tuple(DataUsed.of(dataset) for dataset in rules.datasets if Use.SHARED_BASE in dataset.uses),
            services=self._services,
            figures_to=rules.figures_to,
        )
        return node, replace(training, required=rules.isolation)


class OwnText:
    """The text in a data folder that its policy lets this peer train on."""

    def __init__(self, options: PeerOptions, data: Path) -> None:
        self._data, self._state = data, options.folder
        require_state_outside(self._state, data, options.policy, shows_all=options.trainer is not None)
        # A user's own script sees the whole folder, so all of it must be for training.
        choice = self.choice = select_data(data, options.policy, shows_all=options.trainer is not None)
        self._services = tuple(parse_sink(text, choice.rules.figures_to) for text in options.sink or ())
        self._bound = join_all(restrictions_of(file.dataset, choice.rules.isolation) for file in choice.trained)
        rules = choice.rules
        # A user's own script makes no receipts for differential privacy, so its data must not demand it.
        self.dp = rules.dp if Privacy.DP in self._bound.privacy and options.trainer is None else None
        self.allowed = _allowed(rules, self._bound)

    def add_to(self, node: NodeConfig, training: TrainerLaunch, screen: Screen) -> tuple[NodeConfig, TrainerLaunch]:
        """Reads all of the text. The node gets its restrictions, and the trainer its files."""
        choice, rules, dp = self.choice, self.choice.rules, self.dp
        keep_policy(self._state, rules)
        screen.show_data_selection(choice)
        with show_progress(screen.console, "reading the data", choice.size_bytes) as progress:
            used = data_used(self._data, choice.trained, self._state, progress)
        for name in choice.silent:
            screen.say(f"no quality votes rest on {name}: it is private or under a privacy tier")
        held_out = [restrictions_of(file.dataset, rules.isolation) for file in choice.held_out]
        node = msgspec.structs.replace(
            node,
            policy=rules.digest,
            restrictions=self._bound,
            held_out=join_all(held_out) if held_out else None,
            dp=dp,
            data=used,
            services=self._services,
            figures_to=rules.figures_to,
        )
        trained, scored = (tuple(map(DataFile.of, files)) for files in (choice.trained, choice.held_out))
        given = TrainerData(trained=trained, held_out=scored, rules=rules, digest=digest_of(used))
        packed = create_copy_folder(self._state, self._data) if dp is None and not training.command else None
        return node, replace(training, given=given, packed=packed, required=rules.isolation)
