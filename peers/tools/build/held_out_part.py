"""Finds the part of its own text that a member's peer holds out, so that a build can measure its loss on the same part.

A *build* fine-tunes the Shared Base from a peer's state folder, in *stages*. The peer's packed copy of its text
(`peers.data.shards.own`) says which sequences the peer has kept out of the Shared Base's training. The stages keep them
out of theirs too (`decontamination.py`), so neither model has seen them.
"""

from pathlib import Path

from peers.data.shards.own import find_copy, read_held_out_sequences
from peers.tools.build.jobs import HeldOutPart
from peers.tools.build.manifest import BuildManifest
from peers.tools.build.sources import LabelledFolder, may_read
from swarm.charter import files
from swarm.charter.signing import run_id
from swarm.errors import TapestryError
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.sandbox.levels import LEVELS
from swarm.sovereignty.policy import POLICY_NAME, Policy, read_policy


def find_held_out_part(data: LabelledFolder, manifest: BuildManifest) -> HeldOutPart | None:
    """Return the peer's held-out text, or None if there is none that this build may read and has never trained on."""
    try:
        part = _read_held_out_part(data, manifest)
    except TapestryError:
        # A build does not depend on its state folder, which may be gone, or whose peer may be packing its text again.
        return None
    if part is None:
        return None

    # Removing held-out text or adding a data set changes the part, and an earlier stage may have trained on it.
    earlier_scores = [stage.evaluation.held_out for stage in manifest.accepted_stages]
    was_always_held_out = all(score is not None and score.digest == part.digest for score in earlier_scores)
    return part if was_always_held_out else None


def _read_held_out_part(data: LabelledFolder, manifest: BuildManifest) -> HeldOutPart | None:
    if not manifest.state:
        return None
    state = Path(manifest.state)
    copy = find_copy(state)
    if copy is None:
        return None
    charter = files.read(state / CHARTER_NAME).charter
    if run_id(charter) != manifest.base.run_id:
        return None

    datasets = _readable_datasets(read_policy(copy / POLICY_NAME), data, manifest)
    tokens_HL = read_held_out_sequences(copy, charter.training.sequence_length, datasets)
    if not len(tokens_HL):
        return None
    return HeldOutPart(sequences=tokens_HL.tolist(), has_bos=charter.training.bos)


def _readable_datasets(packed_policy: Policy, data: LabelledFolder, manifest: BuildManifest) -> set[str]:
    """Return the data sets that the build may read under both the policy of the packed copy and its own of today."""
    if LEVELS.index(packed_policy.isolation) > LEVELS.index(data.policy.isolation):
        return set()  # The build's sandbox is only guaranteed to satisfy its own policy.
    when_packed = {dataset.name for dataset in packed_policy.datasets if may_read(dataset, data, manifest)}
    today = {file.dataset.name: file.dataset for file in data.labelled}
    return {name for name in when_packed if name in today and may_read(today[name], data, manifest)}
