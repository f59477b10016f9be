"""Finds out whether data that a member has withdrawn from the run affects a build.

A build is affected if its Shared Base is. A rebase does not clean it, because the adapters were trained on the old base
and may have learned from it. The manifest lists the withdrawals that were known when the model was made, and the state
folder that gave the base knows the later ones.

A build is also affected if one of its own stages was trained on data that its member has withdrawn since. Only that
state folder shows this, because the run's records name no data.
"""

from contextlib import suppress
from pathlib import Path

import msgspec

from peers.provenance.withdrawn import is_affected
from peers.tools.build.manifest import BuildManifest, Stage
from peers.tools.lineage.affected import reassess
from peers.tools.lineage.history import read_run
from peers.tools.lineage.notices import unstated_notice, withdrawal_lines
from peers.tools.lineage.withdrawal_evidence import collect_evidence
from swarm.errors import TapestryError
from swarm.node.lifecycle.export_log import log_export
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.sovereignty.withdrawn import WithdrawnData, read_withdrawn

_REMEDY = "For a model without that data, run the recipe on a new build, from a Shared Base that is clean."


def find_state_folder(manifest: BuildManifest) -> Path | None:
    """Return the state folder that the base was taken from, or None if it is gone."""
    source = Path(manifest.base.checkpoint)
    for folder in (source, *source.parents):
        if (folder / CHARTER_NAME).is_file():
            return folder
    return None


def log_build(path: Path, manifest: BuildManifest) -> None:
    """Remember a build or its export, so that a peer lists it if the run gives up one of its bases for a retraining."""
    bases = [manifest.base, *(rebased.base for rebased, _ in manifest.earlier_bases)]
    log_export(manifest.base.run_id, path, [(base.round, base.state) for base in bases])


def with_withdrawals_of(manifest: BuildManifest, state: Path) -> BuildManifest:
    """Return the manifest with the withdrawals that a state folder knows.

    Raises:
        UsageError: this is no state folder.
        LineageError: it belongs to another run, or its records do not verify.
        StateError: it cannot be read.
    """
    base = manifest.base
    evidence = collect_evidence(read_run(state, base.run_id), state)
    if evidence is None:
        return manifest
    earlier_bases = [rebased.base for rebased, _ in manifest.earlier_bases]
    is_adapted = any(evidence.locate(earlier.round, earlier.state) is None for earlier in earlier_bases)
    withdrawals = reassess(manifest.withdrawals, evidence, base.round, base.state, is_adapted=is_adapted)
    return msgspec.structs.replace(manifest, withdrawals=withdrawals)


def with_current_withdrawals(manifest: BuildManifest) -> BuildManifest:
    """Return the manifest with the withdrawals in its own state folder, or unchanged if that cannot be read.

    A build needs no state folder once it has its base, so a missing one must not cost a finished stage.
    """
    with suppress(TapestryError, OSError):
        state = find_state_folder(manifest)
        if state is not None:
            return with_withdrawals_of(manifest, state)
    return manifest


def stages_on_withdrawn_data(manifest: BuildManifest) -> list[Stage]:
    """Return the stages that were trained on data which the member has withdrawn since. Raises StateError."""
    state = find_state_folder(manifest)
    withdrawn = () if state is None else read_withdrawn(state)
    return [stage for stage in manifest.accepted_stages if any(_may_have_used(stage, data) for data in withdrawn)]


def _may_have_used(stage: Stage, data: WithdrawnData) -> bool:
    for dataset in stage.data:
        # A stage that began after the withdrawal of a file has its data set without that file.
        had_file = dataset.name in data.sources and stage.started < data.at
        if had_file or data.may_be_in(dataset.name, dataset.digest):
            return True
    return False


def is_build_affected(manifest: BuildManifest) -> bool:
    """Return whether withdrawn data affects the build's base or one of its stages. Raises StateError."""
    return is_affected(manifest.withdrawals) or bool(stages_on_withdrawn_data(manifest))


def build_withdrawal_lines(manifest: BuildManifest) -> list[str]:
    """Describe the withdrawals that concern a build, and what to do if they affect it. Raises StateError."""
    lines = withdrawal_lines(manifest.withdrawals, subject="its Shared Base")
    state = find_state_folder(manifest)
    if state is not None and manifest.base.round:
        lines += unstated_notice(state, manifest.withdrawals)
    for stage in stages_on_withdrawn_data(manifest):
        lines.append(f"stage {stage.number}-{stage.name} was trained on data that you have withdrawn since")
    if is_build_affected(manifest):
        lines.append(f"This build is affected by withdrawn data. {_REMEDY}")
    return lines
