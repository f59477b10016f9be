"""Conclusions from the result document, as figures and as sentences that both the terminal and the report show."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean, mode

from peers.demo.result import LanguageScore, Result, Sovereign, Spending

_LANGUAGES = {"de": "German", "fr": "French", "ja": "Japanese", "ko": "Korean", "vi": "Vietnamese", "id": "Indonesian"}


def language_name(code: str) -> str:
    return _LANGUAGES.get(code, code)


def peer_names(result: Result) -> dict[str, str]:
    """A short name per peer: its region, with the end of the peer's id if the region has several peers."""
    sizes = Counter(result.regions.values())
    return {peer: region if sizes[region] == 1 else f"{region} …{peer[-4:]}" for peer, region in result.regions.items()}


def peer_suffix(result: Result, peer: str) -> str:
    """Words to put behind a peer's name."""
    return " (killed)" if peer == result.killed else " (joined late)" if peer == result.joined else ""


def format_percent(value: float) -> str:
    return f"{value:.{0 if value >= 10 else 1}f}\N{NO-BREAK SPACE}%"


def average_score(result: Result) -> LanguageScore | None:
    """The scores averaged over the languages with equal weight; None when nothing was scored."""
    scores = list(result.bits_per_byte.values())
    if not scores or not scores[0].alone:
        return None
    clear = [score.clear for score in scores if score.clear is not None]
    return LanguageScore(
        untrained=fmean(score.untrained for score in scores),
        shared=fmean(score.shared for score in scores),
        alone={region: fmean(score.alone[region] for score in scores) for region in scores[0].alone},
        clear=fmean(clear) if len(clear) == len(scores) else None,
    )


def best_alone(score: LanguageScore) -> tuple[str, float]:
    """The region that does best alone, and its bits per byte."""
    return min(score.alone.items(), key=lambda each: each[1])


def alone_names(score: LanguageScore) -> list[str]:
    return [f"{region} alone" for region in score.alone]


def common_digest(result: Result) -> str | None:
    """The digest that most peers hold; None without peers."""
    return mode(result.base_digests.values()) if result.base_digests else None


def bytes_by_kind(result: Result) -> Counter[str]:
    """The bytes that all peers sent together."""
    return sum(map(Counter, result.bytes_sent.values()), Counter[str]())


def mean_of(scores: Mapping[str, float], languages: Sequence[str]) -> float:
    return fmean(scores[language] for language in languages)


def killed_before_round(result: Result) -> int | None:
    """The first round without the killed peer, after a round with it."""
    present = [record.round for record in result.rounds if result.killed in record.peers]
    return next((record.round for record in result.rounds if present and record.round > present[-1]), None)


def joined_in_round(result: Result) -> int | None:
    """The first round that counted the update of the peer that joined late."""
    return next((record.round for record in result.rounds if result.joined in record.contributors), None)


def spendings(result: Result) -> list[Spending]:
    return [peer.spent for peer in result.privacy.peers.values() if peer.spent] if result.privacy else []


def own_model_saving(own: Sovereign | None) -> float | None:
    """Per cent of bits that own models save in their own languages, averaged over the regions; None without models."""
    pairs = [_in_own_languages(own, region) for region, model in own.models.items() if model.accepted] if own else []
    return fmean(100 * (1 - mine / shared) for shared, mine in pairs) if pairs else None


def summary(result: Result) -> list[str]:
    return [headline(result), *describe_events(result), *describe_privacy(result), *describe_own_models(result)]


def headline(result: Result) -> str:
    """The run's outcome in one sentence."""
    if (mean := average_score(result)) is None:
        return "The run was not scored"
    region, bits = best_alone(mean)
    saved = 100 * (1 - mean.shared / bits)
    if saved > 0:
        return f"The Shared Base beats every region alone: {format_percent(saved)} fewer bits per byte than the best of them"
    return f"The Shared Base does not beat {region} alone: {format_percent(abs(saved))} more bits per byte"


def describe_events(result: Result) -> Iterator[str]:
    """The peer that joined, the steering command, and the peer that was killed."""
    names = peer_names(result)
    if result.joined is not None:
        number = joined_in_round(result)
        what = "had no update averaged" if number is None else f"first contributed in round {number}"
        yield f"A fresh peer, {names.get(result.joined, result.joined)}, joined during the run and {what}."
    if result.steering is not None:
        number = result.steering.from_round
        what = "no record carried it before the end" if number is None else f"the record of round {number} carries it"
        yield f"A founder typed `{result.steering.command}` during the run, and {what}."
    if result.killed is not None:
        number = killed_before_round(result)
        when = "during the run" if number is None else f"before round {number}"
        yield f"The peer {names.get(result.killed, result.killed)} was killed {when}; the others went on."


def describe_privacy(result: Result) -> Iterator[str]:
    """The tier's cost, the epsilon spent, and the evidence from the wire."""
    if result.privacy is None:
        return
    if (mean := average_score(result)) is not None and mean.clear is not None:
        learnt, possible = mean.untrained - mean.shared, mean.untrained - mean.clear
        share = f": {100 * learnt / possible:.0f} % of what was to be learnt" if possible > 0 else ""
        yield (
            f"The same members, text and rounds with updates averaged in the clear, without noise or masks, come to "
            f"{mean.clear:.3f} bits per byte; under this tier it is {mean.shared:.3f}, and the untrained base needs "
            f"{mean.untrained:.3f}{share}."
        )
    if most := max(spendings(result), key=lambda each: each.epsilon, default=None):
        yield (
            f"The most that one peer has spent is epsilon {most.epsilon:.3f} of {most.budget:g} for every {most.unit}, "
            f"at delta {most.delta:g}, in {most.steps:,} steps."
        )
    peers = result.privacy.peers.values()
    for member in dict.fromkeys(peer.member for peer in peers):
        if len(spent := [peer.spent for peer in peers if peer.member == member and peer.spent]) > 1:
            yield (
                f"{len(spent)} peers of {member} trained on the same text: together at most epsilon "
                f"{sum(each.epsilon for each in spent):.3f} at delta {sum(each.delta for each in spent):g}."
            )
    if (wire := result.privacy.masked) is not None:
        least = min((count for counts in wire.circles.values() for count in counts if count), default=0)
        yield (
            f"{wire.masked_parts:,} parts of updates went out under masks and {wire.other_parts:,} in any other form; "
            f"{wire.parts_abroad:,} of them went to another region. The smallest sum was that of {least} members."
        )


def describe_own_models(result: Result) -> Iterator[str]:
    """The outcome of each region's build."""
    if (own := result.sovereign) is None:
        return
    for region, model in own.models.items():
        last = model.stages[-1]
        refusal = f" The gate refused stage {last.name}: {'; '.join(last.reasons)}." * (last.verdict == "refused")
        if not model.accepted:
            yield f"{region} has no model of its own.{refusal}"
            continue
        shared, mine = _in_own_languages(own, region)
        change = f"{100 * abs(1 - mine / shared):.1f} % {'fewer' if mine <= shared else 'more'}"
        yield (
            f"{region}'s own model needs {mine:.3f} bits per byte in {' and '.join(map(language_name, model.own))}, "
            f"the Shared Base {shared:.3f}: {change}.{refusal}"
        )


def _in_own_languages(own: Sovereign, region: str) -> tuple[float, float]:
    """Bits per byte of the Shared Base and of a region's own model, averaged over the region's languages."""
    scores = [own.bits_per_byte[language] for language in own.models[region].own]
    return fmean(score.shared for score in scores), fmean(score.sovereign[region] for score in scores)
