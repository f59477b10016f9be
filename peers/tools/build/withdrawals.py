"""Finds out whether data that a member has withdrawn from the run affects a build.

A build is affected if its Shared Base is. A rebase does not clean it, because the adapters were trained on the old base
and may have learned from it. The manifest lists the withdrawals that were known when the model was made, and the state
folder that gave the base knows the later ones.
"""

from contextlib import suppress
from pathlib import Path

import msgspec

from peers.provenance.withdrawn import is_affected
from peers.tools.build.manifest import BuildManifest
from peers.tools.lineage.affected import reassess
from peers.tools.lineage.evidence import collect_evidence
from peers.tools.lineage.history import read_run
from peers.tools.lineage.notices import withdrawal_lines
from swarm.errors import TapestryError
from swarm.node.lifecycle.paths import CHARTER_NAME

_REMEDY = "For a model without that data, run the recipe on a new build once the run has been retrained."


def find_state_folder(manifest: BuildManifest) -> Path | None:
    """Return the state folder that the base was taken from, or None if it is gone."""
    source = Path(manifest.base.checkpoint)
    for folder in (source, *source.parents):
        if (folder / CHARTER_NAME).is_file():
            return folder
    return None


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


def build_withdrawal_lines(manifest: BuildManifest) -> list[str]:
    """Describe the manifest's withdrawals, and what to do if they affect the build."""
    remedy = [_REMEDY] if is_affected(manifest.withdrawals) else []
    return [*withdrawal_lines(manifest.withdrawals), *remedy]
