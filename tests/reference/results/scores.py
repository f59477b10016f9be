"""Result tables on members' scores. Each docstring is printed with its table, as `table.py` explains."""

from tests.reference.results.table import Rows, Source, format_percent, format_verdict, read, table

_MAX_SCORING_SHARE = 0.02


@table("The time that scoring takes", "Measured")
def scoring_time() -> Rows:
    """The built-in trainer's loop runs beside a stand-in node that never makes it wait. The target is at most 2 % of
    its CPU time, including the first and the last score. The first row is Berlin in the consortium tutorial, and the
    others train on random tokens. Plain text needs four sequences for an interval, so its first and last score can
    already be too much for a run of only 80 sequences.
    """
    name = "consortium/scoring-time.json"
    yield "model", "trains", "on", "rounds", "sequences a round", "scores", "share of the time", "target"
    for row in read(name)["rows"]:
        share = row["scoring_s"] / row["trainer_s"]
        yield (
            row["model"].split("/")[-1],
            "an adapter" if row["lora_rank"] else "all weights",
            "conversations" if row["has_conversations"] else "plain text",
            row["rounds"],
            row["inner_steps"] * row["batch_size"],
            len(row["scored_rounds"]),
            format_percent(share),
            format_verdict(share <= _MAX_SCORING_SHARE),
        )
    yield Source(name)
