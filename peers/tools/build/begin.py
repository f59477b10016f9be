"""Begins a build: verifies the Shared Base, reads the policy, and makes the folder with its record."""

from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from peers.models.vision_tower import loads_without_tower
from peers.provenance.mark import BASE_FOLDER
from peers.tools.build.folder import BuildError, new_folder
from peers.tools.build.manifest import Base, BuildManifest, write_manifest
from peers.tools.build.quality_check import missing_held_out
from peers.tools.build.sources import LabelledFolder, decide, held_out_files, own_languages, read_labelled_folder
from peers.tools.lineage.base import VerifiedBase, verify_base, write_base
from swarm.clock import unix_s
from swarm.errors import StateError
from swarm.storage.policies import keep_policy
from swarm.version import running_version

_NOT_YET = Base(run_id="", round=0, record="", state="", checkpoint="", weights="")
"""Stands in until the base is verified, which takes longer than reading a policy."""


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
    """Makes the folder `build`, with the base of the state folder `source` after a round (None: the last one).

    Raises:
        UsageError: `build` already exists, or another path does not.
        TapestryError: the base, the policy or the place is refused.
    """
    ground = read_labelled_folder(data, policy)
    record = BuildManifest(
        code=running_version(),
        created=unix_s(),
        base=_NOT_YET,
        member=member,
        jurisdiction=jurisdiction,
        data_folder=str(data.absolute()),
        policy=str(policy.absolute()),
        policy_digest=ground.policy.digest,
    )
    require_held_out(ground, record)
    verified = verify_base(source, round_number)
    with new_folder(build, data):
        keep_policy(build, ground.policy)
        record = replace(record, base=write_build_base(verified, build))
        write_manifest(build, record)
    if loads_without_tower(verified.run.charter.model.config_json):
        warn(
            "a build trains and writes only the language model, so its result will lack the original's vision tower, "
            "and have other tensor names"
        )
    return record


def require_held_out(ground: LabelledFolder, record: BuildManifest) -> None:
    """Refuses a policy without enough held-out text to judge any stage, before the first stage is run.

    Raises:
        BuildError: text is missing for every data set that a stage could train on.
    """
    allowed = [name for name in ground.names if decide(ground, [name], record).verdict == "permit"]
    lacking = [
        missing_held_out(own_languages(ground, [name], record), held_out_files(ground, [name], record), ())
        for name in allowed
    ]
    if lacking and all(lacking):
        raise BuildError("; ".join(min(lacking, key=len)))


def write_build_base(verified: VerifiedBase, build: Path) -> Base:
    """Writes a verified base into a build folder. Raises ModelError or StateError."""
    try:
        weights = write_base(verified, build / BASE_FOLDER)
    except OSError as error:
        raise StateError(f"cannot write {build / BASE_FOLDER}: {error.strerror or error}") from None
    return Base(
        run_id=verified.run.id,
        round=verified.mark.round,
        record=verified.mark.digest.hex(),
        state=verified.mark.state_digest.hex(),
        checkpoint=str(verified.state.absolute()),
        weights=weights,
        origin=verified.run.charter.model.origin,
        licence=verified.run.charter.model.licence,
        frozen=verified.run.charter.model.adapter.frozen_digest,
    )
