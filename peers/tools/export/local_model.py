"""Opens a build or a model folder as the source of an export, and finds out what can be said about it.

Unlike a Shared Base from a run, neither is proved by signed records. A build's weights are compared with its own
manifest, and any other folder is taken as it is. What must not get lost in an export is that a model is private, and
that withdrawn data affects it. `tapestry sample` and `tapestry eval` warn of the latter in the same words.
"""

from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from peers.data.digests import require_digest
from peers.models.card import CHARTER_COPY, CardPosition, read_card_position
from peers.models.files import ADAPTER_CONFIG_NAME, ADAPTER_NAME, CARD_NAME
from peers.models.hub import CONFIG_NAME, has_weights
from peers.models.locate import resolve
from peers.provenance.mark import BUILD_MANIFEST_NAME, MODEL_FOLDER, is_sovereign
from peers.provenance.withdrawn import AFFECTED_NOTICE, AssessedWithdrawal, is_affected
from peers.tools.build.folder import BuildError, lock_build, recover_manifest
from peers.tools.build.manifest import WORK_FOLDER, BuildManifest, read_manifest
from peers.tools.build.withdrawals import (
    build_withdrawal_lines,
    find_state_folder,
    stages_on_withdrawn_data,
    with_withdrawals_of,
)
from peers.tools.lineage.affected import assess_model, reassess
from peers.tools.lineage.history import read_run, read_run_from_charter
from peers.tools.lineage.notices import unstated_notice, withdrawal_lines
from peers.tools.lineage.withdrawal_evidence import collect_evidence, read_evidence
from swarm.chain.run import Run
from swarm.errors import ModelError, TapestryError, UsageError
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.sovereignty.withdrawn import read_withdrawn
from swarm.storage.disk import read_file
from swarm.storage.shared_base import EXPORT
from swarm.text.escaping import shell_word

AFFECTED_BY_CARD = f"Its card says that it {AFFECTED_NOTICE}."
_UNSTATED = "Its member has withdrawn data without a statement in the run's records, so this model may be affected."


@dataclass(frozen=True, kw_only=True)
class LocalModel:
    """A model on this machine that is about to be exported."""

    root: Path
    """The build, or else the model's folder."""
    folder: Path
    """The folder with the weights."""
    manifest: BuildManifest | None = None
    """The build's manifest, or None for any other folder."""
    run: Run | None = None
    """The run whose charter is in the folder, if the folder is an earlier export."""
    position: CardPosition | None = None
    """The round that the card of an earlier export names."""
    state: Path | None = None
    """The state folder that holds this folder, if any."""
    withdrawals: tuple[AssessedWithdrawal, ...] = ()
    card_notices: tuple[str, ...] = ()
    """Sentences for the card about withdrawn data that the run's records do not show. They name no data and no path."""
    notices: tuple[str, ...] = ()
    """Lines for the terminal about withdrawn data."""
    warnings: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """The model's display name."""
        if self.run is not None and self.position is not None:
            return f"{self.run.charter.run.name} round {self.position.round}"
        return self.root.resolve().name

    @property
    def origin_fields(self) -> dict[str, object]:
        """The Shared Base that the manifest or the card names, for `--json`. What neither states is None or empty."""
        fields: dict[str, object] = {"run_id": None, "round": None, "state_digest": None, "origin": "", "licence": ""}
        if self.manifest is not None:
            base = self.manifest.base
            fields |= {"run_id": base.run_id, "round": base.round, "state_digest": base.state}
            fields |= {"origin": base.origin, "licence": base.licence}
        if self.position is not None:
            fields |= msgspec.structs.asdict(self.position)
        if self.run is not None:
            fields |= {"origin": self.run.charter.model.origin, "licence": self.run.charter.model.licence}
        return fields

    @property
    def is_adapter(self) -> bool:
        """Whether the folder holds an adapter alone."""
        return _holds_adapter(self.folder)

    @property
    def is_private(self) -> bool:
        """Whether the model is a member's own, which no run may adopt."""
        return self.manifest is not None or is_sovereign(self.folder)


@contextmanager
def open_local_model(path: Path) -> Generator[LocalModel]:
    """Yield the model in a folder. A build stays locked meanwhile, so that no stage replaces its model.

    Raises:
        TapestryError: the folder has no model that can be exported; the message names the remedy.
    """
    build = _find_build(path)
    if build is None:
        yield _read_folder(path)
        return
    with lock_build(build):
        yield _read_build(build)


def withdrawal_warnings(folder: Path) -> list[str]:
    """Return warnings if withdrawn data is known to affect the model in a folder, in the words of an export.

    Unlike `open_local_model`, this locks and refuses nothing, so that a build can be tried while a stage is training.
    """
    resolved = folder.resolve()
    state = _state_folder_of(folder)
    try:
        if state is not None and resolved.name == EXPORT:
            return _working_copy_warnings(state)
        if resolved.name == MODEL_FOLDER and (resolved.parent / BUILD_MANIFEST_NAME).is_file():
            model = _assess_build(resolved.parent, read_manifest(resolved.parent))
        else:
            model = _assess_folder(folder)
        card = read_file(folder / CARD_NAME) or b""
    except (TapestryError, OSError) as error:
        return [f"it is not known whether withdrawn data affects this model ({error})"]

    if is_affected(model.withdrawals) or model.card_notices:
        return list(model.notices)
    if AFFECTED_NOTICE.encode() in card:
        return [AFFECTED_BY_CARD]
    return []


def _working_copy_warnings(state: Path) -> list[str]:
    """Warn of any withdrawal from the run, because a peer's working copy has no card that names its round."""
    if not read_withdrawn(state) and collect_evidence(read_run(state, None), state) is None:
        return []
    return [f"data has been withdrawn from this run, and may affect this copy: give {shell_word(state)} instead"]


def _find_build(path: Path) -> Path | None:
    """Return the build that a path names, itself or by its model folder. Raises UsageError for its other folders."""
    if (path / BUILD_MANIFEST_NAME).is_file():
        return path
    resolved = path.resolve()
    if not (resolved.parent / BUILD_MANIFEST_NAME).is_file():
        return None
    if resolved.name != MODEL_FOLDER:
        raise UsageError(f"{path} is only a part of a build: give {shell_word(resolved.parent)}")
    return resolved.parent


def _read_build(build: Path) -> LocalModel:
    manifest = recover_manifest(build)
    refusals = [
        f"the quality check refused stage {stage.number}-{stage.name} ({'; '.join(stage.reasons)})"
        for stage in manifest.stages
        if stage.verdict == "refused"
    ]
    if manifest.result is None:
        if manifest.rebased is not None:
            raise BuildError(f"the quality check refused {build} when it was rebased: export the build it came from")
        cause = f", because {refusals[0]}" if refusals else ""
        raise BuildError(f"{build} has no model yet{cause}: finish a stage with `tapestry build run` first")
    require_digest(build / MODEL_FOLDER, manifest.result.digest)

    last_stage = manifest.result.stage
    unfinished = [f"stage {path.name} is unfinished" for path in (build / WORK_FOLDER).glob(f"{last_stage + 1}-*")]
    warnings = [f"{cause}, so the model ends with stage {last_stage}" for cause in refusals or unfinished]
    model = _assess_build(build, manifest)
    return replace(model, warnings=(*warnings, *model.warnings))


def _assess_build(build: Path, manifest: BuildManifest) -> LocalModel:
    """Return a build's model with the withdrawals that its manifest and its state folder know."""
    warnings: list[str] = []
    state = find_state_folder(manifest)
    try:
        manifest = with_withdrawals_of(manifest, state or Path(manifest.base.checkpoint))
    except (TapestryError, OSError) as error:
        warnings.append(f"data may have been withdrawn since the build was made, which is not known here ({error})")

    card_notices = [
        f"This model {AFFECTED_NOTICE}: stage {stage.number} was trained on data that its member has withdrawn since."
        for stage in stages_on_withdrawn_data(manifest)
    ]
    if state is not None and manifest.base.round and unstated_notice(state, manifest.withdrawals):
        card_notices.append(_UNSTATED)
    return LocalModel(
        root=build,
        folder=build / MODEL_FOLDER,
        manifest=manifest,
        withdrawals=manifest.withdrawals,
        card_notices=tuple(card_notices),
        notices=tuple(build_withdrawal_lines(manifest)),
        warnings=tuple(warnings),
    )


def _read_folder(path: Path) -> LocalModel:
    folder = resolve(path).folder
    state = _state_folder_of(folder)
    if state is not None and folder.resolve().name == EXPORT:  # it has no card, and a running peer replaces it
        raise UsageError(f"{path} is a peer's working copy: give its state folder, {shell_word(state)}")
    _require_model(folder)
    return _assess_folder(folder)


def _state_folder_of(folder: Path) -> Path | None:
    parent = folder.resolve().parent
    return parent if (parent / CHARTER_NAME).is_file() else None


def _assess_folder(folder: Path) -> LocalModel:
    """Return a folder's model with the withdrawals that its records, and the state folder that it is in, know."""
    state = _state_folder_of(folder)
    position = read_card_position(folder)
    run = None
    if (folder / CHARTER_COPY).is_file():
        run = read_run_from_charter(folder / CHARTER_COPY, None if position is None else position.run_id)
    if position is None:
        return LocalModel(root=folder, folder=folder, run=run, state=state)

    withdrawals = assess_model(read_evidence(folder, position.run_id), position.round, position.state_digest)
    unstated: list[str] = []
    if state is not None:
        with suppress(TapestryError):  # the state folder may belong to another run
            evidence = collect_evidence(read_run(state, position.run_id), state)
            withdrawals = reassess(withdrawals, evidence, position.round, position.state_digest, is_adapted=False)
            unstated = unstated_notice(state, withdrawals) if position.round else []
    return LocalModel(
        root=folder,
        folder=folder,
        run=run,
        position=position,
        state=state,
        withdrawals=withdrawals,
        card_notices=(_UNSTATED,) if unstated else (),
        notices=(*withdrawal_lines(withdrawals), *unstated),
    )


def _require_model(folder: Path) -> None:
    """Check that a folder has a whole model for transformers, or an adapter. Raises UsageError or ModelError."""
    if has_weights(folder) or _holds_adapter(folder):
        return
    if any(folder.glob("*.gguf")):
        raise UsageError(f"{folder} holds a GGUF, which cannot be converted back: give what it was exported from")
    if (folder / CONFIG_NAME).is_file():
        raise ModelError(f"{folder} lacks some or all of its safetensors files: get the model again")
    if any(folder.glob("*.safetensors")):
        raise ModelError(f"{folder} has weights without a {CONFIG_NAME}, so they have no other format: copy the folder")
    raise UsageError(f"{folder} is neither a peer's state folder, a build nor a model folder: it has no {CONFIG_NAME}")


def _holds_adapter(folder: Path) -> bool:
    has_adapter = (folder / ADAPTER_NAME).is_file() and (folder / ADAPTER_CONFIG_NAME).is_file()
    return has_adapter and not has_weights(folder)
