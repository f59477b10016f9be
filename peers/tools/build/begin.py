"""Implements `tapestry build new`: reads the policy, verifies the Shared Base, and creates the build's folder.

A *build* fine-tunes the Shared Base into a member's own model, in stages. After each, a quality check scores the model
on held-out text.
"""

from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from peers.models.vision_tower import loads_without_tower
from peers.provenance.mark import BASE_FOLDER
from peers.tools.build.folder import BuildError, new_folder
from peers.tools.build.held_out_part import find_held_out_part
from peers.tools.build.manifest import Base, BuildManifest, write_manifest
from peers.tools.build.quality_check import missing_held_out
from peers.tools.build.scoring_plan import held_out_files, own_languages, requires_held_out
from peers.tools.build.sources import LabelledFolder, decide, denial_error, read_labelled_folder
from peers.tools.build.withdrawals import log_build
from peers.tools.lineage.base import VerifiedBase, verify_base, write_base
from swarm.clock import unix_s
from swarm.errors import StateError
from swarm.sovereignty.permit import Decision
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Use
from swarm.storage.policies import keep_policy
from swarm.version import running_version

_PLACEHOLDER_BASE = Base(run_id="", round=0, record="", state="", checkpoint="", weights="")
"""Stands in until the base is verified. That takes long, so the policy is checked first."""


def begin_build(
    build: Path,
    source: Path,
    round_number: int | None,
    data: Path,
    policy: Path,
    member: str,
    jurisdiction: str,
    warn: Callable[[str], None] = lambda text: None,
) -> BuildManifest:
    """Create the folder `build` with a verified Shared Base in it, and return the build's manifest.

    Args:
        source: the state folder that the base is taken from.
        round_number: the round whose base is wanted, or None for the last one.
        data: the folder with the member's data.

    Raises:
        UsageError: `build` already exists, or another path does not.
        TapestryError: the base, the policy or the build's location is refused.
    """
    data_folder, draft = draft_manifest(source, data, policy, member, jurisdiction)
    require_held_out(data_folder, draft)
    verified = verify_base(source, round_number)
    manifest = create_build(build, data_folder, draft, verified)

    for warning in _data_warnings(data_folder, manifest):
        warn(warning)
    if loads_without_tower(verified.run.charter.model.config_json):
        warn(
            "a build trains and writes only the language model, so its result will lack the original's vision tower, "
            "and have other tensor names"
        )
    return manifest


def draft_manifest(
    source: Path, data: Path, policy: Path, member: str, jurisdiction: str
) -> tuple[LabelledFolder, BuildManifest]:
    """Return the labelled data, and a manifest that still lacks its base. Raises as `begin_build`."""
    data_folder = read_labelled_folder(data, policy, str(source))
    manifest = BuildManifest(
        code=running_version(),
        created=unix_s(),
        base=_PLACEHOLDER_BASE,
        member=member,
        jurisdiction=jurisdiction,
        data_folder=str(data.absolute()),
        policy=str(policy.absolute()),
        policy_digest=data_folder.policy.digest,
        state=str(source.absolute()),
    )
    return data_folder, manifest


def create_build(build: Path, data: LabelledFolder, draft: BuildManifest, verified: VerifiedBase) -> BuildManifest:
    """Create the folder with its base, and return the completed manifest. Raises as `begin_build`."""
    with new_folder(build, data.folder):
        keep_policy(build, data.policy)
        manifest = replace(draft, base=write_build_base(verified, build), withdrawals=verified.withdrawals)
        write_manifest(build, manifest)
    log_build(build, manifest)
    return manifest


def require_trainable(data: LabelledFolder, manifest: BuildManifest) -> list[str]:
    """Return the names of the data sets that a stage may train on. Raises PolicyError if there is none."""
    names = _trainable_datasets(data, manifest)
    if not names:
        raise denial_error(_closest_denial(data, manifest))
    return names


def _closest_denial(data: LabelledFolder, manifest: BuildManifest) -> Decision:
    # A data set that is meant for builds has the most useful reason, and one for evaluation the least.
    for_training = sorted({file.dataset.name for file in data.labelled if set(file.dataset.uses) != {Use.EVALUATION}})
    denials = [decide(data, [name], manifest) for name in for_training or data.names]
    return min(denials, key=lambda denial: denial.code is Reason.PURPOSE_MISMATCH)


def _trainable_datasets(data: LabelledFolder, manifest: BuildManifest) -> list[str]:
    return [name for name in data.names if decide(data, [name], manifest).verdict == "permit"]


def _data_warnings(data: LabelledFolder, manifest: BuildManifest) -> list[str]:
    """Return a warning if no stage could train on the data, or if the quality check could not measure forgetting."""
    trainable = _trainable_datasets(data, manifest)
    if not trainable:
        return [f"no stage can train on this data yet: {_closest_denial(data, manifest).reason}"]

    for name in trainable:
        if set(held_out_files(data, [name], manifest)) - own_languages(data, [name], manifest):
            return []
    held_out_loss = "Your peer holds out none of this text, so they have no held-out loss"
    if find_held_out_part(data, manifest) is not None:
        held_out_loss = "They are scored on the part of this text that your peer holds out"
    return [
        f"stages can train on {', '.join(trainable)}. {held_out_loss}. To check that the model keeps other "
        'languages, give the policy text in one, with uses = ["evaluation"]'
    ]


def require_held_out(data: LabelledFolder, manifest: BuildManifest) -> None:
    """Refuse a policy under which no stage could pass the quality check for lack of held-out text.

    Raises:
        BuildError: every data set that a stage could train on lacks some held-out text.
    """
    trainable = _trainable_datasets(data, manifest)
    gaps_by_dataset: list[tuple[str, ...]] = []
    for name in trainable:
        languages = own_languages(data, [name], manifest)
        held_out = held_out_files(data, [name], manifest)
        is_required = requires_held_out(data, [name], manifest)
        gaps_by_dataset.append(missing_held_out(languages, held_out, before=(), is_required=is_required))

    does_every_dataset_have_gaps = all(gaps_by_dataset)
    if trainable and does_every_dataset_have_gaps:
        fewest_gaps = min(gaps_by_dataset, key=len)
        raise BuildError("; ".join(fewest_gaps))


def write_build_base(verified: VerifiedBase, build: Path) -> Base:
    """Write a verified base into a build folder, and return its entry for the manifest.

    Raises:
        ModelError: the base cannot be written as a model folder.
        StateError: the disk refuses.
    """
    try:
        weights = write_base(verified, build / BASE_FOLDER)
    except OSError as error:
        raise StateError(f"cannot write {build / BASE_FOLDER}: {error.strerror or error}") from None
    return Base(
        run_id=verified.run.id,
        round=verified.position.round,
        record=verified.position.digest.hex(),
        state=verified.position.state_digest.hex(),
        checkpoint=str(verified.state.absolute()),
        weights=weights,
        origin=verified.run.charter.model.origin,
        licence=verified.run.charter.model.licence,
        frozen=verified.run.charter.model.adapter.frozen_digest,
    )
