"""Says what withdrawn data means for a final model, and deletes the earlier ones that a retraining has replaced."""

from contextlib import suppress
from pathlib import Path

from peers.models.card import CHARTER_COPY, CardPosition, read_card_position
from peers.provenance.subjects import STATEMENT_NAME
from peers.provenance.withdrawn import is_affected
from peers.tools.lineage.affected import assess_model, combine
from peers.tools.lineage.withdrawal_evidence import EVIDENCE_NAME, Evidence, read_evidence
from swarm.errors import TapestryError
from swarm.platform.files import remove_tree, rename_path
from swarm.storage.shared_base import FINAL, final_models

_BEING_DELETED = f".{FINAL}.deleting"
_WRITING_S = 2.0
"""An export may change its folder for this long after its last file. Some file systems also round times to this."""


def finish_retraining(state: Path, evidence: Evidence | None, position: CardPosition) -> list[str]:
    """Delete the earlier final models that have seen withdrawn data, if the new one has not. Return lines to show.

    Args:
        position: The model that has just been verified and written to `final-model`.
    """
    if evidence is None:
        return []
    if is_affected(assess_model(evidence, position.round, position.state_digest)):
        return [
            "this model has seen withdrawn data. To replace it, the owner proposes a retraining with "
            "`tapestry run withdraw`. Once that is proposed, start this peer again with its usual line"
        ]

    lines: list[str] = []
    remove_tree(state / _BEING_DELETED, ignore_errors=True)
    for folder in final_models(state):
        is_set_aside_by_peer = folder.name.removeprefix(f"{FINAL}.before-").isdecimal()
        if is_set_aside_by_peer and _has_seen_withdrawn_data(folder, evidence):
            lines.append(f"it replaces the earlier final model, which had seen withdrawn data. {_delete(folder)}")
    return lines


def _has_seen_withdrawn_data(folder: Path, evidence: Evidence) -> bool:
    """Return whether a folder has an export of this run from a chain that was given up because of withdrawn data."""
    position = read_card_position(folder)
    if position is None or position.run_id != evidence.run.id:
        return False

    # Only the folder's own records can show that its chain had been retrained, and was given up for another reason.
    own_evidence = None
    with suppress(TapestryError):
        own_evidence = read_evidence(folder, position.run_id)
    then = assess_model(own_evidence, position.round, position.state_digest)
    now = assess_model(evidence, position.round, position.state_digest)
    return any(entry.effect in ("counted", "rolled-back") for entry in combine(then, now))


def _delete(folder: Path) -> str:
    """Delete an export unless the user has made it their own, and say what has become of it."""
    remains = folder
    try:
        if _was_changed(folder):
            return f"{folder} has been signed or changed, so it is yours to delete"
        # Under this name, the next call finishes a deletion that a crash has interrupted after the card.
        renamed = folder.with_name(_BEING_DELETED)
        rename_path(folder, renamed)
        remains = renamed
        remove_tree(renamed)
    except OSError as error:
        return f"{remains} cannot be deleted ({error.strerror}), so delete it yourself"
    return f"{folder} is deleted"


def _was_changed(folder: Path) -> bool:
    """Return whether an export is a link, or was signed, edited or added to after it was written."""
    last_files = [path for path in (folder / CHARTER_COPY, folder / EVIDENCE_NAME) if path.exists()]
    if folder.is_symlink() or (folder / STATEMENT_NAME).exists() or not last_files:
        return True
    written_at = max(path.stat().st_mtime for path in last_files)
    return any(path.lstat().st_mtime > written_at + _WRITING_S for path in (folder, *folder.rglob("*")))
