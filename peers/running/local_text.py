"""Reads the data policy of a peer's text, and adds its demands to the settings of the node and the trainer.

A peer's text is either a data folder (`OwnText`), that of a cluster's job (`JobText`), or None if the peer trains on
the run's shared corpora or not at all. Both classes have these members:

    allowed    the sandbox levels under which the text may be read
    dp         the settings of differential privacy, or None without it
    add_to     completes the settings, once the user has agreed to take part

*Restrictions* are what the policy demands of an update that was made from the text. `join_all` gives the strictest.
"""

from dataclasses import replace
from pathlib import Path

import msgspec

from peers.data.choice import DataSelection, require_state_outside, select_data
from peers.data.contents import keep_contents
from peers.data.evaluation import name_exams
from peers.data.fingerprint import describe_datasets, digest_of, list_contents
from peers.data.gather import DataFile
from peers.data.handover import TrainerData
from peers.data.new_files import remember_files
from peers.data.progress import show_progress
from peers.data.shards.own import create_copy_folder
from peers.data.withdrawn import sort_out_withdrawn
from peers.machine.sandbox_level import AllowedLevels
from peers.running import cluster, withdrawals
from peers.running.evaluation_plan import (
    NO_SCORE_UNDER_DP,
    plan_evaluation,
    split_withdrawn_exams,
    without_foreign_data,
)
from peers.running.options import PeerOptions
from peers.running.screen import Screen
from peers.running.sinks import parse_sink
from peers.running.trainer_launch import TrainerLaunch
from swarm.errors import PolicyError
from swarm.node.lifecycle.config import NodeConfig
from swarm.sandbox import kernel
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions, join_all, restrictions_of
from swarm.sovereignty.policy import Policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use
from swarm.sovereignty.withdrawn import read_withdrawn
from swarm.storage.policies import keep_policy


def read_local_text(options: PeerOptions) -> OwnText | JobText | None:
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
        raise PolicyError(f"no run can give the protection {Privacy.ENCLAVE} yet", Reason.PRIVACY_MISSING)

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
        self.label = self._restrictions.label

    def add_to(self, node: NodeConfig, training: TrainerLaunch, screen: Screen) -> tuple[NodeConfig, TrainerLaunch]:
        """Return both settings with the policy's demands. Data sets are logged by name, without digests or sizes."""
        policy = self._policy
        if training.cluster is not None:
            withdrawals.refuse_earlier_jobs(self._state, training.cluster)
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
            held_out_data=tuple(
                DataUsed.of(dataset) for dataset in policy.datasets if Use.SHARED_BASE not in dataset.uses
            ),
            services=self._services,
            figures_to=policy.figures_to,
        )
        return node, replace(training, required=policy.isolation)


class OwnText:
    """The text in a data folder that its policy lets this peer train on."""

    def __init__(self, options: PeerOptions, data: Path) -> None:
        self._data = data
        self._policy_file = options.policy
        self._state = options.folder

        # A user's own script sees the whole folder, so all of it must be for training.
        has_own_script = options.trainer is not None
        require_state_outside(self._state, data, options.policy, script_sees_folder=has_own_script)
        exams, self._withdrawn_exams = split_withdrawn_exams(options)
        self.selection = select_data(data, options.policy, script_sees_folder=has_own_script, exams=exams)
        self._exams = name_exams((*self.selection.exams, *self.selection.unnamed_exams), data)
        self._exam_every = options.exam_every

        policy = self.selection.rules
        self._services = tuple(parse_sink(text, policy.figures_to) for text in options.sink or ())
        self._restrictions = join_all(
            restrictions_of(file.dataset, policy.isolation) for file in self.selection.trained
        )
        # Only the built-in trainer can account for differential privacy, so a user's own script never gets it.
        self.dp = policy.dp if Privacy.DP in self._restrictions.privacy and not has_own_script else None
        self.allowed = _allowed_sandboxes(policy, self._restrictions)
        self.label = self._restrictions.label

    def add_to(self, node: NodeConfig, training: TrainerLaunch, screen: Screen) -> tuple[NodeConfig, TrainerLaunch]:
        """Hash all of the text, and add its restrictions to the node's settings and its files to the trainer's.

        Withdrawn files are left out, so call this again after a withdrawal.
        """
        policy = self.selection.rules
        keep_policy(self._state, policy)
        remember_files(self._state, self.selection, self._policy_file)
        usable = without_foreign_data(self.selection, node)
        selection, used, held_out_data = self._hash_remaining_files(usable, screen)
        screen.show_data_selection(selection)
        obstacle = self._obstacle_to_training(selection, has_own_script=bool(training.command))
        if obstacle:
            screen.warn([obstacle])
            return self._without_trainer(node), training
        for name in selection.datasets_without_votes:
            screen.print(f"no quality votes rest on {name}: it is private or under a privacy tier")
        for path in self._withdrawn_exams:
            screen.warn([f"--exam {path} has no effect, because the file was withdrawn"])
        evaluation = plan_evaluation(selection, self._exams, self._exam_every, screen)
        if self.dp is not None and not evaluation.sets and not evaluation.exams:
            screen.print(NO_SCORE_UNDER_DP)

        held_out = [restrictions_of(file.dataset, policy.isolation) for file in selection.held_out]
        votes_on_held_out_part = selection.votes_on_held_out_part and not training.command
        if votes_on_held_out_part:
            # The policy's `held_out_votes` releases that part, and nothing else, for evaluation.
            held_out = [replace(self._restrictions, uses=frozenset({Use.EVALUATION}))]
        node = msgspec.structs.replace(
            node,
            policy=policy.digest,
            restrictions=self._restrictions,
            held_out=join_all(held_out) if held_out else None,
            dp=self.dp,
            data=used,
            held_out_data=held_out_data,
            services=self._services,
            figures_to=policy.figures_to,
        )

        trainer_data = TrainerData(
            trained=tuple(map(DataFile.of, selection.trained)),
            held_out=tuple(map(DataFile.of, selection.held_out)),
            votes_on_held_out_part=votes_on_held_out_part,
            evaluated=tuple(map(DataFile.of, selection.evaluated)),
            evaluation=evaluation,
            rules=policy,
            digest=digest_of(used),
        )
        needs_packed_copy = self.dp is None and not training.command
        packed = create_copy_folder(self._state, self._data) if needs_packed_copy else None
        # Without any sandbox, the node could open caches and temporary files wherever they are.
        private = create_copy_folder(self._state, self._data) if kernel.is_supported() else None
        return node, replace(
            training, data_files=trainer_data, packed=packed, private=private, required=policy.isolation
        )

    def _hash_remaining_files(
        self, selection: DataSelection, screen: Screen
    ) -> tuple[DataSelection, tuple[DataUsed, ...], tuple[DataUsed, ...]]:
        """Return the selection without the withdrawn files, its trained data sets, and its held-out ones.

        The lists of their files are saved, so that they can be withdrawn by name.
        """
        withdrawn = read_withdrawn(self._state)
        files = [*selection.trained, *selection.evaluated]
        if withdrawn:  # Their owner may have deleted files while the peer was running.
            files = [file for file in files if file.path.exists()]
        else:
            screen.show_data_selection(selection)  # Hashing may take long, and will not change it.

        size_bytes = sum(file.size_bytes for file in files)
        with show_progress(screen.console, "reading the data", size_bytes) as progress:
            remaining = sort_out_withdrawn(self._data, files, withdrawn, self._state, progress)
        fingerprints = remaining.fingerprints
        keep_contents(self._state, list_contents(self._data, fingerprints))

        trained = {file: fingerprints[file] for file in selection.trained if file in fingerprints}
        evaluated = {file: fingerprints[file] for file in selection.evaluated if file in fingerprints}
        selection = replace(
            selection,
            trained=tuple(trained),
            held_out=tuple(file for file in selection.held_out if file in evaluated),
            scored_without_votes=tuple(file for file in selection.scored_without_votes if file in evaluated),
            exams=tuple(file for file in selection.exams if file in evaluated),
            unnamed_exams=tuple(file for file in selection.unnamed_exams if file in evaluated),
            left_out=(*selection.left_out, *remaining.left_out),
        )
        return selection, describe_datasets(self._data, trained), describe_datasets(self._data, evaluated)

    def _obstacle_to_training(self, remaining: DataSelection, *, has_own_script: bool) -> str:
        """Return why withdrawals keep this peer from training at all, and how to change that, or "" if they do not."""
        if not remaining.trained:
            return (
                "all of this peer's text is withdrawn, so it goes on without training. To train again, add other text "
                "as a data set with a new name, and restart the peer"
            )
        if has_own_script and remaining.trained != self.selection.trained:
            return (
                "your script sees the whole data folder, so this peer goes on without training. To train again, remove "
                "the withdrawn files from the folder, delete the script's checkpoints and caches, and restart the peer"
            )
        return ""

    def _without_trainer(self, node: NodeConfig) -> NodeConfig:
        """Return the settings of an auxiliary peer, which still votes and keeps its bases."""
        return msgspec.structs.replace(
            node,
            has_trainer=False,
            needs_frozen=False,
            policy=self.selection.rules.digest,
            restrictions=self._restrictions,
            held_out=None,
            dp=None,
            data=(),
            held_out_data=(),
        )
