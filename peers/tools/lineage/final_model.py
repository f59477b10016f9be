"""Tells a member whose peer has written its final model what withdrawn data means for that and for an earlier one."""

from peers.models.card import CardPosition
from peers.provenance.withdrawn import is_affected
from peers.tools.lineage.affected import assess_model
from peers.tools.lineage.evidence import Evidence


def retraining_lines(evidence: Evidence | None, position: CardPosition, earlier: CardPosition | None) -> list[str]:
    """Return what is left to do about withdrawn data. `earlier` is the model that the folder had before, if any."""

    def has_seen_withdrawn_data(model: CardPosition) -> bool:
        return is_affected(assess_model(evidence, model.round, model.state_digest))

    if has_seen_withdrawn_data(position):
        return [
            "this model has seen withdrawn data. To replace it, the owner proposes a retraining with "
            "`tapestry run withdraw`. Once that is proposed, start this peer again with its usual line"
        ]
    if earlier is not None and has_seen_withdrawn_data(earlier):
        return [
            "it replaces the earlier final model, which had seen withdrawn data. The earlier one is now in "
            "the folder final-model.before-N: delete that folder, and any copies and builds made from it"
        ]
    return []
