"""The result table of the lab `race`. Its docstring is printed with it, as `table.py` explains."""

from typing import Any

from tests.reference.results.table import Rows, Source, format_percent, read, table


def _format_contestant_row(link: Any, contestant: Any) -> tuple[str, ...]:
    seconds = contestant["seconds_to_target"]
    return (
        f"{link['link_mbit']} Mbit/s",
        contestant["name"],
        "never" if seconds is None else f"{seconds:.0f}",
        f"{contestant['bits_per_byte']:.3f}",
        format_percent(contestant["compute_share"]),
        f"{contestant['sent_bytes_per_peer'] / 1e6:.1f}",
    )


@table("The race against hivemind", "Measured")
def race() -> Rows:
    """Four real Tapestry peers and four peers of `hivemind.Optimizer` 1.1.12 train for 300 seconds with the same model,
    initial weights, batches and Muon optimizer. The target loss is the worse of their two final losses, so the loser
    reaches it at the very end. The race is a scale model of a billion parameters on home links: the model has 246,240
    parameters, a sleep stands in for the GPU, and the links are slowed to carry the same bytes per parameter and step.
    Tapestry sends more bytes than plain hivemind because it averages more often, and because protocol overhead is at
    least half of its traffic with so small a model.

    ![Held-out loss against time, on both links](RESULTS/race.png)

    - hivemind waits for each averaging, even with `delay_state_averaging`. The `patched` rows remove that wait, which
      none of its options can do.
    - hivemind gets the best settings of [a coarse search](RESULTS/race-search.json), which has no epochs shorter than
      the best one. It also has three advantages: the exact mean of its peers' weights is scored, its DHT uses no
      bandwidth, and its groups form without waiting for `matchmaking_time`.
    - A step takes 0.5 s instead of 39.3 s, and the two uplinks really carry 0.39 and 1.9 Mbit/s. No peer is behind NAT.
    - The race ran with one seed. Two runs of hivemind with the same settings differed by up to 0.5 % in loss.
    """
    yield (
        "uplink",
        "library",
        "seconds to the target loss",
        "final bits per byte",
        "time computing",
        "MB sent by a peer",
    )
    for link in read("race.json")["links"]:
        for contestant in link["contestants"]:
            yield _format_contestant_row(link, contestant)
    yield Source("race.json", "make lab NAME=race")
