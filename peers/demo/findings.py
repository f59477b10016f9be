"""Derives figures and summary sentences from the result document (`result.py`) of the demo's run, the *pilot*.

The terminal and the HTML report both show them. The templates in `templates/` call these functions by name.

Scores are held-out bits per byte, so lower is better. A region *alone* is a baseline that trained only on that region's
text. A region's *own* model is the one that it fine-tuned from the Shared Base with `--build`.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean, mode

from peers.demo.result import LanguageScore, MaskedWire, PrivacyOfRun, Result, Sovereign, Spending

_LANGUAGES = {"de": "German", "fr": "French", "ja": "Japanese", "ko": "Korean", "vi": "Vietnamese", "id": "Indonesian"}


def language_name(code: str) -> str:
    """Return the English name of one of the pilot's languages. Any other code is returned unchanged."""
    return _LANGUAGES.get(code, code)


def peer_names(result: Result) -> dict[str, str]:
    """Return a short name for each peer ID: its region, plus the end of the ID if the region has several peers."""
    peer_counts = Counter(result.regions.values())
    names: dict[str, str] = {}
    for peer, region in result.regions.items():
        names[peer] = region if peer_counts[region] == 1 else f"{region} …{peer[-4:]}"
    return names


def peer_suffix(result: Result, peer: str) -> str:
    """Return the remark that follows the name of a peer that was killed or joined late, and "" for other peers."""
    if peer == result.killed:
        return " (killed)"
    if peer == result.joined:
        return " (joined late)"
    return ""


def format_percent(value: float) -> str:
    """Format a percentage, with one decimal if it is below 10."""
    decimals = 0 if value >= 10 else 1
    return f"{value:.{decimals}f}\N{NO-BREAK SPACE}%"


def average_score(result: Result) -> LanguageScore | None:
    """Return the scores averaged over the languages with equal weight, or None if nothing was scored."""
    scores = list(result.bits_per_byte.values())
    if not scores or not scores[0].alone:
        return None

    clear_scores = [score.clear for score in scores if score.clear is not None]
    return LanguageScore(
        untrained=fmean(score.untrained for score in scores),
        shared=fmean(score.shared for score in scores),
        alone={region: fmean(score.alone[region] for score in scores) for region in scores[0].alone},
        clear=fmean(clear_scores) if len(clear_scores) == len(scores) else None,
    )


def best_alone(score: LanguageScore) -> tuple[str, float]:
    """Return the region that scores best when it trains alone, and its bits per byte."""
    best_region = min(score.alone, key=lambda region: score.alone[region])
    return best_region, score.alone[best_region]


def alone_names(score: LanguageScore) -> list[str]:
    """Return the labels of the single-region baselines, such as "eu alone"."""
    return [f"{region} alone" for region in score.alone]


def common_digest(result: Result) -> str | None:
    """Return the digest of the Shared Base that most peers hold, or None if there are no peers."""
    if not result.base_digests:
        return None
    return mode(result.base_digests.values())


def bytes_by_kind(result: Result) -> Counter[str]:
    """Return the bytes that all peers together sent, by kind of message."""
    total = Counter[str]()
    for sent in result.bytes_sent.values():
        total += Counter(sent)
    return total


def mean_of(scores: Mapping[str, float], languages: Sequence[str]) -> float:
    """Return the mean score in the given languages."""
    return fmean(scores[language] for language in languages)


def killed_before_round(result: Result) -> int | None:
    """Return the round that follows the killed peer's last one, or None if there is no such round."""
    rounds_with_peer = [record.round for record in result.rounds if result.killed in record.peers]
    if not rounds_with_peer:
        return None
    for record in result.rounds:
        if record.round > rounds_with_peer[-1]:
            return record.round
    return None


def joined_in_round(result: Result) -> int | None:
    """Return the first round to which the peer that joined late contributed, or None if it never did."""
    for record in result.rounds:
        if result.joined in record.contributors:
            return record.round
    return None


def spendings(result: Result) -> list[Spending]:
    """Return the privacy spending of every peer that trained under differential privacy."""
    if result.privacy is None:
        return []
    return [peer.spent for peer in result.privacy.peers.values() if peer.spent]


def own_model_saving(sovereign: Sovereign | None) -> float | None:
    """Return the percentage of bits that the regions' own models save over the Shared Base in their own languages.

    The figure is averaged over the regions that have a model, and is None if no region has one.
    """
    if sovereign is None:
        return None

    savings: list[float] = []
    for region, model in sovereign.models.items():
        if model.accepted:
            shared_bits, own_bits = _score_in_own_languages(sovereign, region)
            savings.append(100 * (1 - own_bits / shared_bits))
    return fmean(savings) if savings else None


def summary(result: Result) -> list[str]:
    """Return all sentences about the run, beginning with the headline."""
    return [headline(result), *describe_events(result), *describe_privacy(result), *describe_own_models(result)]


def headline(result: Result) -> str:
    """Return one sentence that compares the Shared Base with the best region training alone."""
    mean = average_score(result)
    if mean is None:
        return "The run was not scored"

    best_region, best_bits = best_alone(mean)
    saved_percent = 100 * (1 - mean.shared / best_bits)
    difference = format_percent(abs(saved_percent))
    if saved_percent > 0:
        return f"The Shared Base beats every region alone: {difference} fewer bits per byte than the best of them"
    return f"The Shared Base does not beat {best_region} alone: {difference} more bits per byte"


def describe_events(result: Result) -> Iterator[str]:
    """Yield a sentence each about the peer that joined, the change of the learning rate and the killed peer."""
    names = peer_names(result)
    if result.joined is not None:
        round_number = joined_in_round(result)
        outcome = "had no update averaged" if round_number is None else f"first contributed in round {round_number}"
        yield f"A fresh peer, {names.get(result.joined, result.joined)}, joined during the run and {outcome}."

    if result.steering is not None:
        round_number = result.steering.from_round
        if round_number is None:
            outcome = "no record carried it before the end"
        else:
            outcome = f"the record of round {round_number} carries it"
        yield f"A member typed `{result.steering.command}` during the run, and {outcome}."

    if result.killed is not None:
        round_number = killed_before_round(result)
        when = "during the run" if round_number is None else f"before round {round_number}"
        yield f"The peer {names.get(result.killed, result.killed)} was killed {when}; the others went on."


def describe_privacy(result: Result) -> Iterator[str]:
    """Yield sentences about the privacy tier's cost in quality, the epsilon spent, and the masked traffic."""
    if result.privacy is None:
        return

    mean = average_score(result)
    if mean is not None and mean.clear is not None:
        actual_gain = mean.untrained - mean.shared
        possible_gain = mean.untrained - mean.clear
        share = ""
        if possible_gain > 0:
            share = f": {100 * actual_gain / possible_gain:.0f} % of what was to be learnt"
        yield (
            f"The same members, text and rounds with updates averaged in the clear, without noise or masks, come to "
            f"{mean.clear:.3f} bits per byte; under this tier it is {mean.shared:.3f}, and the untrained base needs "
            f"{mean.untrained:.3f}{share}."
        )

    highest = max(spendings(result), key=lambda spending: spending.epsilon, default=None)
    if highest is not None:
        yield (
            f"The most that one peer has spent is epsilon {highest.epsilon:.3f} of {highest.budget:g} for every "
            f"{highest.unit}, at delta {highest.delta:g}, in {highest.steps:,} steps."
        )

    yield from _describe_combined_spending(result.privacy)
    if result.privacy.masked is not None:
        yield _describe_masked_traffic(result.privacy.masked)


def describe_own_models(result: Result) -> Iterator[str]:
    """Yield the outcome of each region's build."""
    sovereign = result.sovereign
    if sovereign is None:
        return

    for region, model in sovereign.models.items():
        last_stage = model.stages[-1]
        refusal = ""
        if last_stage.verdict == "refused":
            refusal = f" The quality check refused stage {last_stage.name}: {'; '.join(last_stage.reasons)}."
        if not model.accepted:
            yield f"{region} has no model of its own.{refusal}"
            continue

        shared_bits, own_bits = _score_in_own_languages(sovereign, region)
        change_percent = 100 * abs(1 - own_bits / shared_bits)
        direction = "fewer" if own_bits <= shared_bits else "more"
        languages = " and ".join(map(language_name, model.own))
        yield (
            f"{region}'s own model needs {own_bits:.3f} bits per byte in {languages}, "
            f"the Shared Base {shared_bits:.3f}: {change_percent:.1f} % {direction}.{refusal}"
        )


def _describe_combined_spending(privacy: PrivacyOfRun) -> Iterator[str]:
    """Yield the total spending of each member with several peers, which adds up because they train on the same text."""
    peers = privacy.peers.values()
    for member in dict.fromkeys(peer.member for peer in peers):
        member_spendings = [peer.spent for peer in peers if peer.member == member and peer.spent]
        if len(member_spendings) > 1:
            epsilon = sum(spending.epsilon for spending in member_spendings)
            delta = sum(spending.delta for spending in member_spendings)
            yield (
                f"{len(member_spendings)} peers of {member} trained on the same text: together at most epsilon "
                f"{epsilon:.3f} at delta {delta:g}."
            )


def _describe_masked_traffic(traffic: MaskedWire) -> str:
    sum_sizes: list[int] = []
    for member_counts in traffic.circles.values():  # for each masking group, the members in its sum in each round
        sum_sizes.extend(count for count in member_counts if count)
    smallest = min(sum_sizes, default=0)
    return (
        f"{traffic.masked_parts:,} parts of updates went out under masks and {traffic.other_parts:,} in any other "
        f"form; {traffic.parts_abroad:,} of them went to another region. The smallest sum was that of {smallest} "
        "members."
    )


def _score_in_own_languages(sovereign: Sovereign, region: str) -> tuple[float, float]:
    """Return the bits per byte of the Shared Base and of a region's own model, averaged over the region's languages."""
    scores = [sovereign.bits_per_byte[language] for language in sovereign.models[region].own]
    shared_bits = fmean(score.shared for score in scores)
    own_bits = fmean(score.sovereign[region] for score in scores)
    return shared_bits, own_bits
