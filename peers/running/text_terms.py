"""Tells a member, before it consents, what a run means for its text: what leaves, and how often the text is read."""

from peers.data.choice import DataSelection
from peers.terminal.figures import format_large_number, format_size
from swarm.charter.manifest import Charter, QualityVotes
from swarm.sovereignty.labels import Label

_MANY_EPOCHS = 10
"""The estimate from file sizes is rough, so this is well above the four epochs after which text teaches little."""
_BYTES_PER_TOKEN = 4


def casts_votes(selection: DataSelection, charter: Charter) -> bool:
    """Return whether the built-in trainer would vote on the quality of this run's models."""
    if not isinstance(charter.quality, QualityVotes):
        return False
    # A charter's differential privacy covers all training text, including the part that would be held out.
    return bool(selection.held_out) or (selection.votes_on_held_out_part and not charter.privacy.epsilon)


def describe_votes(selection: DataSelection, charter: Charter) -> list[str]:
    """Return a line on what the peer's quality votes reveal, or nothing if it casts none."""
    if not casts_votes(selection, charter):
        return []
    scored = selection.held_out or selection.trained
    is_open = all(file.dataset.label is Label.OPEN for file in scored)
    content = "yes or no, and the change in the loss" if is_open else "only yes or no"
    return [f"In every round, all peers get your vote on the model, judged on your held-out text: {content}."]


def warn_of_repetition(selection: DataSelection, charter: Charter) -> list[str]:
    """Return a warning if an equal share of the run's planned tokens would repeat the text many times."""
    # Under differential privacy, the budget limits both the steps and what the model can memorise.
    if charter.privacy.epsilon:
        return []
    bytes_per_token = _BYTES_PER_TOKEN if charter.model.tokenizer_digest else 1
    text_tokens = max(1, selection.size_bytes // bytes_per_token)
    planned_tokens = _planned_tokens_of_member(charter)
    epochs = planned_tokens / text_tokens
    if epochs < _MANY_EPOCHS:
        return []

    rounded_epochs = float(f"{epochs:.2g}")  # two significant digits, because the estimate is rough
    return [
        f"warning: the run plans {format_large_number(planned_tokens)} tokens for each member, so it would read your "
        f"{format_size(selection.size_bytes)} of text about {rounded_epochs:,.0f} times. The model may then "
        "learn it by heart, and repeat it to others. Add text, or agree on an earlier end (`found --rounds`, or later "
        "`run finish`)"
    ]


def _planned_tokens_of_member(charter: Charter) -> int:
    """Return the tokens that one member trains on until the planned decay has ended, or 0 if nothing is planned."""
    decay = charter.lr_decay
    if decay.tokens or not decay.from_round:
        return decay.tokens // max(1, len(charter.members))
    training = charter.training
    planned_rounds = decay.from_round - 1 + decay.rounds
    return planned_rounds * training.round_steps * training.batch_size * training.sequence_length
