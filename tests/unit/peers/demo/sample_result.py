"""A made-up result of the demo, and a parser for its report."""

from html.parser import HTMLParser
from pathlib import Path

import msgspec

from peers.demo.result import LanguageScore, Result, RoundRecord, Steering

EU, ASIA, SEA, LATE = (f"12D3KooW{name * 11}" for name in ("EuEu", "JpKr", "ViId", "Late"))
DIGEST = "ab" * 32


def make_result(rounds: int = 12) -> Result:
    """A run of plausible shape: `SEA` is killed before round 5, `LATE` joins in round 8."""

    def roster(number: int) -> tuple[str, ...]:
        return (EU, ASIA, *((SEA,) if number < 5 else ()), *((LATE,) if number >= 8 else ()))

    def losses(peer: str, high: float) -> tuple[tuple[int, float], ...]:
        return tuple(
            (n, high / (1 + 0.18 * n) + 1.4 + 0.1 * (n % 3)) for n in range(1, rounds + 1) if peer in roster(n)
        )

    alone = {"eu": 4.1, "east-asia": 7.4, "southeast-asia": 6.2}
    scores = {
        language: LanguageScore(
            untrained=8.05,
            shared=3.6 + 0.12 * place,
            alone={region: value - (1.1 if home == region else 0) + place / 7 for region, value in alone.items()},
        )
        for place, (language, home) in enumerate(
            {
                "de": "eu",
                "fr": "eu",
                "ja": "east-asia",
                "ko": "east-asia",
                "vi": "southeast-asia",
                "id": "southeast-asia",
            }.items()
        )
    }
    return Result(
        rounds_committed=rounds,
        base_digests={EU: DIGEST, ASIA: DIGEST, LATE: DIGEST},
        corpus="debian",
        bits_per_byte=scores,
        bytes_sent={
            peer: {
                "chunk": 4_100_000 // share,
                "result": 3_900_000 // share,
                "vote": 21_300,
                "join": 9_800 * share,
            }
            | ({"state": 5_200_000} if peer == EU else {})
            for peer, share in ((EU, 1), (ASIA, 1), (SEA, 3), (LATE, 2))
        },
        report="report.html",
        seconds=251.3,
        regions={EU: "eu", ASIA: "east-asia", SEA: "southeast-asia", LATE: "southeast-asia"},
        notes=(
            "min_contributors = 1: single updates crossed borders.",
            "Trainer isolation: network namespace.",
        ),
        killed=SEA,
        joined=LATE,
        settings={"rounds": rounds, "seed": 7, "inner_steps": 10, "codec": "int8", "parameters": 624_768},
        loss={EU: losses(EU, 4.0), ASIA: losses(ASIA, 3.4), SEA: losses(SEA, 4.4), LATE: losses(LATE, 4.0)},
        rounds=tuple(
            RoundRecord(
                round=number,
                attempt=2 if number == 5 else 1,
                contributors=roster(number),
                peers=roster(number),
                seconds=12.0 + (number * 7 % 5) + (6 if number == 5 else 0),
                form_s=0.6 + (2.5 if number == 5 else 0),
                reduce_s=1.4 + (number % 3) / 4,
                state_digest=f"{number:064x}",
            )
            for number in range(1, rounds + 1)
        ),
        steering=Steering(command="tapestry run set INVITE --inner-lr 0.003", inner_lr=0.003, from_round=6),
    )


def document(result: Result) -> dict[str, object]:
    return msgspec.to_builtins(result)


class ParsedPage(HTMLParser):
    """Text of a page, addresses it refers to, and whether its tags are balanced."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.text = ""
        self.addresses: list[str] = []
        self.open: list[str] = []
        self.feed(html)
        self.text = " ".join(self.text.split())  # as a browser shows it

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.addresses += [value or "" for name, value in attrs if name in {"src", "srcset", "href"}]
        if tag not in {"meta", "img", "source", "br"}:
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        if self.open and self.open[-1] != "style":
            self.text += data


def read_page_text(path: Path) -> str:
    """The page's text with plain spaces."""
    return ParsedPage(path.read_text("utf-8")).text
