"""A made-up result of the demo, and a parser for the HTML report that is written from it."""

from html.parser import HTMLParser
from pathlib import Path

import msgspec

from peers.demo.result import LanguageScore, Result, RoundRecord, Steering

# The ids of the four peers. SEA (Southeast Asia) is killed during the run, and LATE joins in its place.
EU = "12D3KooW" + "EuEu" * 11
ASIA = "12D3KooW" + "JpKr" * 11
SEA = "12D3KooW" + "ViId" * 11
LATE = "12D3KooW" + "Late" * 11
PLOTS = ("bits_per_byte", "loss", "rounds", "bytes_sent")
DIGEST = "ab" * 32
"""The digest of the final Shared Base."""

_FIRST_ROUND_WITHOUT_SEA = 5
_FIRST_ROUND_WITH_LATE = 8
_REGION_OF_LANGUAGE = {
    "de": "eu",
    "fr": "eu",
    "ja": "east-asia",
    "ko": "east-asia",
    "vi": "southeast-asia",
    "id": "southeast-asia",
}


def make_result(rounds: int = 12) -> Result:
    """Return the result of a run in which `SEA` is killed before round 5 and `LATE` joins in round 8.

    The numbers are arbitrary, and only give the report's plots a plausible shape.
    """
    return Result(
        rounds_committed=rounds,
        base_digests={EU: DIGEST, ASIA: DIGEST, LATE: DIGEST},
        corpus="debian",
        bits_per_byte=_make_scores(),
        bytes_sent={
            EU: _make_bytes_sent(divisor=1) | {"state": 5_200_000},
            ASIA: _make_bytes_sent(divisor=1),
            SEA: _make_bytes_sent(divisor=3),
            LATE: _make_bytes_sent(divisor=2),
        },
        report="report.html",
        seconds=251.3,
        regions={EU: "eu", ASIA: "east-asia", SEA: "southeast-asia", LATE: "southeast-asia"},
        notes=("min_contributors = 1: single updates crossed borders.", "Trainer isolation: network namespace."),
        killed=SEA,
        joined=LATE,
        settings={"rounds": rounds, "seed": 7, "inner_steps": 10, "codec": "int8", "parameters": 624_768},
        loss={
            EU: _make_loss_curve(EU, rounds, scale=4.0),
            ASIA: _make_loss_curve(ASIA, rounds, scale=3.4),
            SEA: _make_loss_curve(SEA, rounds, scale=4.4),
            LATE: _make_loss_curve(LATE, rounds, scale=4.0),
        },
        rounds=tuple(_make_round(number) for number in range(1, rounds + 1)),
        steering=Steering(command="tapestry run set INVITE --inner-lr 0.003", inner_lr=0.003, from_round=6),
    )


def _list_roster(round_number: int) -> tuple[str, ...]:
    peers = [EU, ASIA]
    if round_number < _FIRST_ROUND_WITHOUT_SEA:
        peers.append(SEA)
    if round_number >= _FIRST_ROUND_WITH_LATE:
        peers.append(LATE)
    return tuple(peers)


def _make_loss_curve(peer: str, rounds: int, scale: float) -> tuple[tuple[int, float], ...]:
    """Return pairs of round and loss, for the rounds that the peer took part in."""
    points: list[tuple[int, float]] = []
    for number in range(1, rounds + 1):
        if peer in _list_roster(number):
            noise = 0.1 * (number % 3)
            points.append((number, scale / (1 + 0.18 * number) + 1.4 + noise))
    return tuple(points)


def _make_scores() -> dict[str, LanguageScore]:
    """Return bits per byte for each language. A region that trains alone does better in its own languages."""
    scores: dict[str, LanguageScore] = {}
    for index, (language, home_region) in enumerate(_REGION_OF_LANGUAGE.items()):
        usual_bits = {"eu": 4.1, "east-asia": 7.4, "southeast-asia": 6.2}
        usual_bits[home_region] -= 1.1
        alone = {region: bits + index / 7 for region, bits in usual_bits.items()}
        scores[language] = LanguageScore(untrained=8.05, shared=3.6 + 0.12 * index, alone=alone)
    return scores


def _make_bytes_sent(divisor: int) -> dict[str, int]:
    return {"chunk": 4_100_000 // divisor, "result": 3_900_000 // divisor, "vote": 21_300, "join": 9_800 * divisor}


def _make_round(number: int) -> RoundRecord:
    # The round after the kill needs a second attempt, and so takes longer.
    is_retried = number == _FIRST_ROUND_WITHOUT_SEA
    usual_seconds = 12.0 + number * 7 % 5
    return RoundRecord(
        round=number,
        attempt=2 if is_retried else 1,
        contributors=_list_roster(number),
        peers=_list_roster(number),
        seconds=usual_seconds + 6 if is_retried else usual_seconds,
        form_s=3.1 if is_retried else 0.6,
        reduce_s=1.4 + (number % 3) / 4,
        state_digest=f"{number:064x}",
    )


def as_json_document(result: Result) -> dict[str, object]:
    """Return the result as the plain dictionary that `tapestry demo --json` prints."""
    return msgspec.to_builtins(result)


class ParsedPage(HTMLParser):
    """An HTML page's visible text, the addresses that it links to or embeds, and the tags that it never closes."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.text = ""
        self.addresses: list[str] = []
        self.unclosed_tags: list[str] = []
        self.feed(html)
        self.text = " ".join(self.text.split())  # A browser collapses white space too.

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.addresses += [value or "" for name, value in attrs if name in {"src", "srcset", "href"}]
        if tag not in {"meta", "img", "source", "br"}:  # These have no end tag.
            self.unclosed_tags.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.unclosed_tags.pop() == tag

    def handle_data(self, data: str) -> None:
        if self.unclosed_tags and self.unclosed_tags[-1] != "style":
            self.text += data


def read_page_text(path: Path) -> str:
    """Return the visible text of an HTML file, with single plain spaces between its words."""
    return ParsedPage(path.read_text("utf-8")).text
