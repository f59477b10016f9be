"""Turns a peer's options and its data into the settings of its node and of its trainer. Nothing is sent from here.

`node_config` and `trainer_config` need only the options and the machine. The settings are then completed in two steps:
`OwnText.add_to` or `JobText.add_to` adds what the data policy demands, and `adapt_to_charter` what the run demands.

A peer's text is either a data folder (`OwnText`), that of a cluster's job (`JobText`), or None if the peer trains on
the run's shared corpora or not at all.
"""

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
from peers.machine.fit import PlannedPeer
from peers.machine.resources import measure_resources, spare_cores
from peers.machine.sandbox_level import HIGHEST, AllowedLevels, choose_level
from peers.machine.trainer_memory import TrainerSetup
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
_SINK_KINDS: dict[str, Literal["wandb", "trackio"]] = {"wandb": "wandb", "trackio": "trackio"}
_MAX_PROJECT_CHARACTERS = 128


def parse_sink(text: str, allowed_origins: Collection[str]) -> Service:
    """Parse a *sink*, an outside service that receives a peer's metrics: `wandb:PROJECT` or `trackio:PROJECT`.

    The address and the key come from the same environment variables that the service's own library reads.

    Args:
        allowed_origins: The addresses to which the data policy lets metrics go, from its `figures_to`.

    Raises:
        UsageError: The text has another form, or the environment lacks an address or a key.
        PolicyError: The policy does not name the address.
    """
    prefix, _, project = text.partition(":")
    kind = _SINK_KINDS.get(prefix)
    if kind is None or not project.strip() or not project.isprintable():
        forms = " or ".join(f"{name}:PROJECT" for name in _SINK_KINDS)
        raise UsageError(f"--sink: {text!r} is not of the form {forms}")
    if len(project) > _MAX_PROJECT_CHARACTERS:
        raise UsageError(f"--sink: a project's name has at most {_MAX_PROJECT_CHARACTERS} characters")

    address = _sink_address(kind)
    origin = parse_address(address).origin
    if kind == "wandb" and not key_of(kind, os.environ):
        raise UsageError(f"--sink {text}: {WANDB_KEY} is not in the environment")
    if origin not in allowed_origins:
        raise PolicyError(
            f'no figures may go to {origin}: the policy does not say so; add figures_to = ["{origin}"] beside version',
            Reason.SERVICE_NOT_NAMED,
        )
    return Service(kind=kind, project=project, address=address)


def _sink_address(kind: str) -> str:
    """Return a service's address from the environment. That of Trackio loses its query and fragment."""
    if kind == "wandb":
        return os.environ.get(_WANDB_ADDRESS) or _WANDB_DEFAULT
    text = os.environ.get(TRACKIO_ADDRESS, "")
    if not text:
        raise UsageError(f"--sink trackio: {TRACKIO_ADDRESS} is not in the environment")
    parts = urlsplit(text)
    return urlunsplit((parts.scheme, parts.netloc, parts.path, "", ""))


def _absolute(path: Path | None) -> str | None:
    return None if path is None else str(path.absolute())


def node_config(options: PeerOptions, lock_fd: int) -> NodeConfig:
    """Return the node's settings. `lock_fd` is the descriptor of the state folder's lock."""
    return NodeConfig(
        join=options.addresses,
        state=str(options.folder.absolute()),
        identity=_absolute(options.identity),
        passport=_absolute(options.passport),
        restart=_absolute(options.restart),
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
    options: PeerOptions, peer_id: PeerId, text: "OwnText | JobText | None"
) -> tuple[TrainerLaunch, Device, PlannedPeer]:
    """Try out this machine, and return the trainer's settings, its device, and the plan for the machine's resources.

    Raises:
        TapestryError: The device does not start, or starts only in a sandbox that is too weak for the text.
    """
    command = parse_trainer_command(options.trainer)
    adopted = None if options.adopt is None else resolve(options.adopt, weights=False).folder.absolute()

    # Trials of the sandbox must see the same file systems as the trainer will, because some allow no overlay.
    visible: list[Path] = []
    if options.data and not options.cluster:
        visible.append(options.data)
    if adopted:
        visible.append(adopted)
    visible += [options.folder, *map(Path, program_paths(command))]

    device = find("cpu" if options.no_trainer or options.cluster else options.device, visible)
    # In the memory mode "streamed", which is for a model that does not fit on the GPU, the trainer uses one device.
    wanted_devices = 1 if options.memory_mode == "streamed" else options.devices
    ranks = devices_to_use(device, wanted_devices, is_own_script=bool(command))

    has_dp = text is not None and text.dp is not None  # whether it trains with differential privacy
    sandbox = HIGHEST
    if not options.no_trainer:
        allowed = text.allowed if text else AllowedLevels(is_open=True)
        allowed = replace(allowed, user_level=parse_sandbox_level(options.sandbox))
        sandbox = choose_level(device, 1 if has_dp else ranks, allowed, visible, needs_all=bool(options.devices))
    if has_dp and ranks > 1:
        sandbox = replace(sandbox, rank_warning=f"differential privacy trains on one device, not on {ranks}")

    resources = measure_resources(options.folder, device, memory_limit_bytes(options.memory_gb))
    threads = options.threads
    if not threads:
        threads = spare_cores() if options.is_shared and device.kind == "cpu" else 1
    resolved = replace(options, seed=own_seed(options.seed, peer_id), devices=sandbox.ranks, threads=threads)
    setup = TrainerSetup(
        **{field.name: getattr(resolved, field.name) for field in fields(TrainerOptions)},
        found_kind=device.kind,
        on_accelerator=device.kind != "cpu",
        device_bytes=device.memory_bytes,
        has_bf16="bf16" in device.precisions,
        memory_bytes=resources.planned_bytes or cpu().memory_bytes,
        has_trainer=not options.no_trainer,
        own_trainer=bool(command),
        is_gateway=options.cluster is not None,
        is_shared=options.is_shared,
        is_private=has_dp,
        dp=None if text is None else text.dp,
    )

    training = TrainerLaunch(
        data_files=TrainerData(trained=()),
        data=None if options.data is None else options.data.absolute(),
        options=setup,
        adopted=adopted,
        command=command,
        sandbox=sandbox,
        cluster=None if options.cluster is None else options.cluster.resolve(),
    )
    planned = PlannedPeer(
        resources=resources,
        setup=setup,
        upload_bps=options.upload_bps,
        anyway=options.anyway,
        local_frozen_bytes=partial(estimate_local_bytes, options.folder, adopted),
    )
    return training, device, planned


def adapt_to_charter(
    node: NodeConfig, training: TrainerLaunch, planned: PlannedPeer, charter: Charter
) -> tuple[NodeConfig, TrainerLaunch]:
    """Return both settings, adapted to the size of this charter's model.

    That decides whether the node keeps its large vectors in memory or in files, and whether the trainer needs the
    memory mode "streamed", which copies one layer at a time to a single GPU.
    """
    needs = planned.needs(charter)
    if needs.memory_mode == "streamed" and training.options.ranks > 1:
        training = replace(training, options=replace(training.options, devices=1, memory_mode="streamed"))
    return msgspec.structs.replace(node, placement=needs.placement), training


def read_local_text(options: PeerOptions) -> "OwnText | JobText | None":
    """Read the policy of the peer's text, or return None if it has no text of its own. This writes nothing.

    Raises:
        TapestryError: The text cannot be used.
    """
    if options.cluster is not None:
        return JobText(options)
    if options.data is None:
        return None
    return OwnText(options, options.data)


def _allowed_sandboxes(policy: Policy, restrictions: Restrictions) -> AllowedLevels:
    """Return which sandbox levels the text allows, or raise a `PolicyError` if it demands an enclave."""
    if Privacy.ENCLAVE in restrictions.privacy:
        answer = attest(None, None, unix_s())
        if isinstance(answer, Refused):
            raise PolicyError(answer.reason, Reason.PRIVACY_MISSING)

    # Every data set counts, whatever its use, because the trainer can read the whole folder.
    is_open = all(dataset.label is Label.OPEN for dataset in policy.datasets) and not restrictions.privacy
    return AllowedLevels(is_open=is_open, policy_level=policy.isolation)


class JobText:
    """The text of a cluster's job, of which this peer knows only the policy."""

    dp = None
    """A job cannot train with differential privacy."""

    def __init__(self, options: PeerOptions) -> None:
        self._state = options.folder
        self._policy = cluster.read_job_policy(options)
        self._restrictions, self._held_out_restrictions = cluster.job_restrictions(self._policy)
        self._services = tuple(parse_sink(text, self._policy.figures_to) for text in options.sink or ())
        self.allowed = _allowed_sandboxes(self._policy, self._restrictions)

    def add_to(self, node: NodeConfig, training: TrainerLaunch, screen: Screen) -> tuple[NodeConfig, TrainerLaunch]:
        """Return both settings with the policy's demands. Data sets are logged by name, without digests or sizes."""
        policy = self._policy
        keep_policy(self._state, policy)

        names = ", ".join(dataset.name for dataset in policy.datasets)
        if names:
            label = self._restrictions.label
            screen.print(f"the job's text counts as {label}, since all of these data sets bind it: {names}")
        else:
            screen.warn(["no policy: the job's text counts as open data (--data labels it)"])

        node = msgspec.structs.replace(
            node,
            policy=policy.digest,
            restrictions=self._restrictions,
            held_out=self._held_out_restrictions,
            data=tuple(DataUsed.of(dataset) for dataset in policy.datasets if Use.SHARED_BASE in dataset.uses),
            services=self._services,
            figures_to=policy.figures_to,
        )
        return node, replace(training, policy_level=policy.isolation)


class OwnText:
    """The text in a data folder that its policy lets this peer train on."""

    def __init__(self, options: PeerOptions, data: Path) -> None:
        self._data = data
        self._state = options.folder

        # A user's own script sees the whole folder, so all of it must be for training.
        has_own_script = options.trainer is not None
        require_state_outside(self._state, data, options.policy, script_sees_folder=has_own_script)
        self.selection = select_data(data, options.policy, script_sees_folder=has_own_script)

        policy = self.selection.rules
        self._services = tuple(parse_sink(text, policy.figures_to) for text in options.sink or ())
        self._restrictions = join_all(
            restrictions_of(file.dataset, policy.isolation) for file in self.selection.trained
        )
        # Only the built-in trainer can account for differential privacy, so a user's own script never gets it.
        self.dp = policy.dp if Privacy.DP in self._restrictions.privacy and not has_own_script else None
        self.allowed = _allowed_sandboxes(policy, self._restrictions)

    def add_to(self, node: NodeConfig, training: TrainerLaunch, screen: Screen) -> tuple[NodeConfig, TrainerLaunch]:
        """Hash all of the text, and add its restrictions to the node's settings and its files to the trainer's."""
        selection = self.selection
        policy = selection.rules
        keep_policy(self._state, policy)
        screen.show_data_selection(selection)
        with show_progress(screen.console, "reading the data", selection.size_bytes) as progress:
            used = data_used(self._data, selection.trained, self._state, progress)
        for name in selection.unscored_datasets:
            screen.print(f"no quality votes rest on {name}: it is private or under a privacy tier")

        held_out = [restrictions_of(file.dataset, policy.isolation) for file in selection.held_out]
        node = msgspec.structs.replace(
            node,
            policy=policy.digest,
            restrictions=self._restrictions,
            held_out=join_all(held_out) if held_out else None,
            dp=self.dp,
            data=used,
            services=self._services,
            figures_to=policy.figures_to,
        )

        trainer_data = TrainerData(
            trained=tuple(map(DataFile.of, selection.trained)),
            held_out=tuple(map(DataFile.of, selection.held_out)),
            rules=policy,
            digest=digest_of(used),
        )
        needs_packed_copy = self.dp is None and not training.command
        packed = create_copy_folder(self._state, self._data) if needs_packed_copy else None
        return node, replace(training, data_files=trainer_data, packed=packed, policy_level=policy.isolation)
