"""Puts the changes to a charter, and revocations, into sentences for people who do not know the charter's keys."""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any

import msgspec

from swarm.charter.amendment import MAX_REASON_CHARACTERS, Change
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Corpus, QualityVotes
from swarm.charter.revocation import NO_REASON, Revocation
from swarm.charter.withdrawal import describe_withdrawal

_SHOWN_DIGEST_CHARACTERS = 16


def _number(value: float) -> str:
    return f"{value:,}" if isinstance(value, int) else f"{value:g}"


def _seconds(value: float) -> str:
    return f"{_number(value)} s"


def _percent(value: float) -> str:
    return f"{_number(value)} %"


def _link_rate(bits_per_s: int) -> str:
    return f"{bits_per_s / 1e6:g} Mbit/s"


def _moment(unix_s: int) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M} UTC"


def _quoted(text: str) -> str:
    return f'"{text}"' if text else "none"


def _unless_zero(meaning: str, show: Callable[[Any], str] = _number) -> Callable[[Any], str]:
    """Return a formatter for a key at which 0 has a meaning of its own."""
    return lambda value: show(value) if value else meaning


def _licences(names: Sequence[str]) -> str:
    return ", ".join(names) or "any"


_QUANTITIES: dict[str, tuple[str, Callable[[Any], str]]] = {
    "run.expires": ("the date on which the run expires", _moment),
    "run.description": ("the run's description", _quoted),
    "run.contact": ("the run's contact", _quoted),
    "run.install_from": ("the address from which volunteers install Tapestry", _quoted),
    "run.page": ("the address of the run's public page", _quoted),
    "training.round_seconds": ("the minimum time between rounds", _seconds),
    "training.min_round_tokens": ("the number of tokens for which slow peers extend a round", _unless_zero("none")),
    "training.min_round_steps": ("the number of steps for which trainers extend a round", _unless_zero("none")),
    "training.inner_lr": ("the peak learning rate", _number),
    "lr_decay.from_round": ("the round in which the learning rate begins to fall", _unless_zero("none")),
    "lr_decay.rounds": ("the number of rounds over which the learning rate falls", _number),
    "lr_decay.tokens": ("the number of tokens planned for the whole run", _unless_zero("none")),
    "reduce.min_contributors": ("the number of members that a sum needs before it leaves its region", _number),
    "reduce.max_rms": ("the limit on the size of an update's numbers", _number),
    "aggregation.group_size": ("the number of peers that mask their updates together", _unless_zero("all")),
    "aggregation.peers_per_member": ("the number of peers that share one member's weight", _unless_zero("none")),
    "aggregation.kappa": ("the multiple of their usual size at which secure sums clip numbers", _number),
    "aggregation.floor_steps": (
        "the inner steps that secure sums leave room for in weights which only one member trains",
        _unless_zero("none"),
    ),
    "weights.cap_percent": ("the largest share of one member in a round", _percent),
    "weights.round_tokens": ("the number of tokens planned for one round", _unless_zero("none")),
    "deadlines.floor_s": ("the shortest deadline in a round", _seconds),
    "deadlines.ceiling_s": ("the longest deadline in a round", _seconds),
    "deadlines.mad_factor": ("the allowance for varying durations in a round's deadlines", _number),
    "deadlines.slowest_bps": ("the slowest link that rounds wait for", _unless_zero("none", _link_rate)),
    "deadlines.fastest_bps": ("the highest speed that a link counts with", _link_rate),
    "quorum.faults": ("the number of dishonest members that the run tolerates", _number),
    "governance.amend_threshold": ("the number of signatures that a change needs", _unless_zero("over two thirds")),
    "quality.tolerance_percent": ("the rise in held-out loss at which a member rejects a new model", _percent),
    "data.licences": ("the list of licences that training data may have", _licences),
}
"""For each key with a number or a text, what it is and how its values are written."""

_CHOICES: dict[str, dict[object, str]] = {
    "training.waits": {
        False: "trainers continue while a round is averaged, instead of waiting for it",
        True: "trainers wait while a round is averaged",
    },
    "reduce.single_update_may_cross": {
        False: "a single member's update may no longer leave its region",
        True: "a single member's update may leave its region",
    },
    "governance.ordered_log": {
        False: "peers judge the members' decisions again, in any order",
        True: "the members' decisions count in the order of the records, and only current keys sign",
    },
    "reduce.verified": {
        False: "voters no longer recompute a sample of each round's averages",
        True: "voters recompute a sample of each round's averages, to catch a forgery",
    },
    "aggregation.checked": {
        False: "the older check of averages, by inner products, ends",
        True: "averages are checked by inner products",
    },
    "weights.policy": {
        "uniform": "all updates count equally",
        "tokens": "updates count by the number of tokens that they were trained on",
    },
    "weights.audited": {
        False: "updates are no longer spot-checked",
        True: "updates are spot-checked against the run's text",
    },
    "weights.bounded_claims": {
        False: "a peer's claims about its tokens and its link are believed without a limit",
        True: "a peer's claims about its tokens and its link gain it only a limited share",
    },
    "quorum.island": {
        False: "a peer that is cut off waits, instead of training on alone",
        True: "a peer that is cut off trains on alone until it is back",
    },
    "admission.kind": {
        "member": "the run closes: all volunteers are shut out, and only peers that a member admits take part",
        "mixed": "the run opens: anybody with the invite may join as a volunteer, beside the members' peers",
        "open": "the run opens: anybody with the invite may join as a volunteer",
    },
    "admission.volunteers": {
        "vote": "volunteers may vote on rounds and lead them",
        "train": "volunteers only train, and only admitted peers vote on rounds and lead them",
    },
    "quality.silence": {
        "accept": "a member that does not vote on a new model counts as accepting it",
        "reject": "a member that does not vote on a new model counts as rejecting it",
    },
}
"""For each key with few values, what each new value means."""


def describe_change(change: Change) -> list[str]:
    """Return what one change to a charter means. Members and regions are worded by `swarm.governance.wording`."""
    if change.key in _QUANTITIES:
        subject, show = _QUANTITIES[change.key]
        return [f"{subject} changes from {show(change.old)} to {show(change.new)}"]
    if change.key in _CHOICES:
        return [_CHOICES[change.key][change.new]]

    match change.key:
        case "needs":
            return [describe_needs(change.new)]
        case "run.final_rounds":
            return [_describe_end(change.old, change.new)]
        case "run.scoring_seconds" if change.new:
            return [f"the last round only scores the final model, and waits up to {_seconds(change.new)} for that"]
        case "run.scoring_seconds":
            return ["no round is set aside to score the final model"]
        case "quality" if isinstance(change.new, QualityVotes):
            tolerance = _percent(change.new.tolerance_percent)
            return [
                f"members vote on each new model, and reject one that is over {tolerance} worse on their text",
                _CHOICES["quality.silence"][change.new.silence],
            ]
        case "quality":
            return ["members no longer vote on each new model"]
        case "data.corpora":
            return _describe_corpora(change.old, change.new)
        case _:
            old = msgspec.json.encode(change.old).decode()
            new = msgspec.json.encode(change.new).decode()
            return [f"the charter's setting {change.key} changes from {old} to {new}"]


def format_reason(differences: Sequence[Change]) -> str:
    """Summarise changes as an amendment's `reason`, which every peer shows to its user."""
    lines = [line for change in differences for line in describe_change(change)]
    return "; ".join(lines)[:MAX_REASON_CHARACTERS]


def describe_needs(release: str) -> str:
    """Describe what it means that an amendment raises the charter's `needs` to this release."""
    return f"every peer and server must then run Tapestry {release} or later, or it drops out until it is upgraded"


def _describe_end(old_rounds: int, new_rounds: int) -> str:
    """Describe a change of `run.final_rounds`. Once an end is set, that key counts from a round in the past."""
    if not new_rounds:
        return "the run's end is called off, and training continues"
    rounds = abs(new_rounds - old_rounds)
    noun = "round" if rounds == 1 else "rounds"
    if not old_rounds:
        return f"the run finishes after {rounds:,} more {noun}, and every peer then writes the final model"
    direction = "later" if new_rounds > old_rounds else "earlier"
    return f"the run finishes {rounds:,} {noun} {direction} than planned"


def _describe_corpora(old: Sequence[Corpus], new: Sequence[Corpus]) -> list[str]:
    old_by_digest = {corpus.digest: corpus for corpus in old}
    new_digests = {corpus.digest for corpus in new}
    lines = [f"the shared text {corpus.name} is removed" for corpus in old if corpus.digest not in new_digests]
    for corpus in new:
        before = old_by_digest.get(corpus.digest)
        share = f"{corpus.share:.1%} of the training" if corpus.share else "a share by its size"
        if corpus.replay:
            share += ", as replay, also on peers with text of their own"
        details = f"{corpus.tokens:,} tokens under {' and '.join(corpus.licences)}"
        if before is None:
            lines.append(f"the shared text {corpus.name} is added, with {details}, and gets {share}")
        elif msgspec.structs.replace(before, share=corpus.share) != corpus:
            lines.append(f"the shared text {before.name} is now listed as {corpus.name}, with {details} and {share}")
        elif before.share != corpus.share:
            lines.append(f"the shared text {corpus.name} gets {share}")
    return lines or ["the shared texts change their order"]


def describe_revocation(revocation: Revocation, rules: Rules) -> str:
    """Describe what a revocation does. Its reason is only quoted, because its author chose it."""
    history = rules.history_with(revocation.key)
    member = None if history is None else history.member.name
    issuer = member or f"the key {revocation.key}"
    if revocation.data is not None:
        effect = describe_withdrawal(revocation.data)
    elif revocation.passport:
        effect = f"the passport {revocation.passport[:_SHOWN_DIGEST_CHARACTERS]} from {issuer} is cancelled"
    elif revocation.peer:
        effect = f"{revocation.peer}, a peer of {issuer}, is banned"
    elif member:
        effect = f"{member} is no longer a member, and all its peers are shut out"
    elif rules.charter.admits_volunteers:
        effect = f"the volunteer {revocation.key} is banned"
    else:
        effect = f"all passports from {issuer} are cancelled"
    if revocation.reason == NO_REASON:
        return effect
    return f'{effect} (reason: "{revocation.reason}")'
