"""Result tables on the costs of the founder's tutorial. Each docstring is printed with its table (`table.py`)."""

from peers.terminal.figures import format_duration, format_size
from tests.reference.results.table import Rows, Source, format_percent, format_verdict, read, table


def _short_name(model: str) -> str:
    return model.rpartition("/")[2]


@table("What the founder's tutorial costs", "Predicted")
def quotes() -> Rows:
    """`found` quotes this traffic for one volunteer in [the founder's tutorial](../../start/founder.md).

    The saving comes from resting after the planned tokens. The tutorial has too few outer steps for longer rounds.
    """
    result = read("quote/quotes.json")
    target = f"under {format_size(result['bar_bytes'])}"
    yield "model", "machine", "round", "whole run", "traffic", target, "a month without the rest"
    for row in result["rows"]:
        quote = row["quote"]
        yield (
            _short_name(row["model"]),
            row["machine"],
            f"{row['round_s']:g} s",
            format_duration(quote["run_s"]),
            format_size(quote["traffic_bytes"]),
            format_verdict(quote["traffic_bytes"] < result["bar_bytes"]),
            format_size(row["plain_quote"]["traffic_bytes"]),
        )
    yield Source("quote/quotes.json")


@table("The quote and a real volunteer", "Measured")
def real_volunteer() -> Rows:
    """A volunteer behind NAT at 20 Mbit/s trains pythia-14m on a busy CPU, rests, and follows the finish. Its traffic
    is counted on its link, including the packets' headers.

    This is a single trial with an eighth of the tutorial's plan, so the model's download is nearly half of the traffic.
    """
    result = read("quote/real.json")
    yield "quoted by", "quote", "traffic", "difference"
    quotes_bytes = {
        "`found`": result["found_quote_bytes"],
        "`join`": result["join_quote_bytes"],
        "the page, during the rest": result["before_finish"]["page_quote_bytes"],
    }
    traffic_bytes = result["traffic_bytes"]
    for source, quote_bytes in quotes_bytes.items():
        difference = traffic_bytes / quote_bytes - 1
        yield source, format_size(quote_bytes), format_size(traffic_bytes), f"{100 * difference:+.0f} %"

    speed_share = format_percent(result["tokens_per_s"] / result["planned_tokens_per_s"], 0)
    yield f"The trainer's median speed was {speed_share} of the plan. It rested after round {result['rest_round']}."
    rest = result["rest"]
    rate = format_size(rest["bytes"] / rest["watched_s"])
    yield f"In the first {rest['watched_s']:.0f} s of the rest, the link carried {rate}/s, which no quote includes."
    for target, is_met in result["bars"].items():
        yield f"Target: {target}: {format_verdict(is_met)}."
    yield Source("quote/real.json")


@table("The loss with extended rounds", "Simulated")
def extended_rounds() -> Rows:
    """At the planned speed, the tutorial's rounds are not extended. A CPU of half that speed gets rounds of twice the
    length. This table compares its held-out loss, in nats per token, after the same batches.

    Both trainings are scaled down. pythia-14m makes all its steps and rounds, on sequences of an eighth of the length.
    SmolLM2 makes a 72nd of its steps, in rounds with a fifth of their steps. There is one peer and one seed, so the
    differences may be chance, and they say nothing about the drift between several peers.
    """
    yield "model", "tokens", "at the start", "fixed rounds", "extended rounds", "difference", "no worse"
    for row in read("quote/loss.json")["rows"]:
        fixed = row["fixed"]
        extended = row["extended"]
        yield (
            _short_name(row["model"]),
            f"{fixed['tokens']:,} of {row['planned_tokens']:,}",
            f"{row['initial_loss']:.4f}",
            *(f"{training['loss']:.4f} in {training['rounds']} rounds" for training in (fixed, extended)),
            f"{100 * (extended['loss'] / fixed['loss'] - 1):+.2f} %",
            format_verdict(extended["loss"] <= fixed["loss"]),
        )
    yield Source("quote/loss.json")
