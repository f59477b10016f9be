"""Tables on whole training jobs of Tapestry and hivemind."""

from collections.abc import Iterator

from tests.reference.results.table import Rows, Source, read, table, verdict


def _race_rows() -> Iterator[tuple[object, ...]]:
    yield (
        "uplink",
        "library",
        "seconds to the target loss",
        "final bits per byte",
        "time computing",
        "MB sent by a peer",
    )
    for link in read("race.json")["links"]:
        for one in link["contestants"]:
            seconds = "never" if one["seconds_to_target"] is None else f"{one['seconds_to_target']:.0f}"
            figures = f"{one['bits_per_byte']:.3f}", f"{100 * one['compute_share']:.1f} %"
            sent_mb = f"{one['sent_bytes_per_peer'] / 1e6:.1f}"
            yield f"{link['link_mbit']} Mbit/s", one["name"], seconds, *figures, sent_mb


@table("The race against hivemind", "Measured")
def race() -> Rows:
    """Four real Tapestry peers and four peers of `hivemind.Optimizer` 1.1.12 train for 300 seconds with the same model,
    initial weights, batches and Muon optimizer. The target loss is the worse of their two final losses, so the loser
    reaches it at the very end. The race is a scale model of a billion parameters on home links: the model has 246,240
    parameters, a sleep stands in for the GPU, and the links are slowed to carry the same bytes per parameter and step.
    Tapestry sends more bytes because it averages more often, and because protocol overhead is at least half of its
    traffic with so small a model.

    ![Held-out loss against time, on both links](RESULTS/race.png)

    - hivemind waits for each averaging, even with `delay_state_averaging`. The `patched` rows remove that wait, which
      none of its options can do, and they do not count towards the verdict.
    - A step takes 0.5 s instead of 39.3 s, and the two uplinks really carry 0.39 and 1.9 Mbit/s. No peer is behind NAT.
    - The race ran with one seed. Two runs of hivemind with the same settings differed by up to 0.5 % in loss.
    """
    links = read("race.json")["links"]
    yield from _race_rows()
    for link in links:
        target = f"the target is {link['target_bits_per_byte']:.3f} bits per byte"
        yield f"At {link['link_mbit']} Mbit/s {target}. Reaching it first: {verdict(link['is_sooner'])}."
    overruns = max(one["overrun_share"] for link in links for one in link["contestants"])
    yield f"At most {100 * overruns:.1f} % of a contestant's steps took longer than planned."
    yield Source("race.json", "make lab NAME=race")


@table("hivemind's settings", "Measured")
def race_search() -> Rows:
    """The race uses hivemind's best setting for each link from this search, in which each row is a whole race. The
    search is coarse: it has no epochs shorter than the best one, and does not average gradients on the slow link.
    hivemind also gets three advantages: the exact mean of its peers' weights is scored, its DHT uses no bandwidth, and
    its groups form without waiting for `matchmaking_time`.
    """
    setting = "averages", "steps an epoch", "codec", "rate", "momentum"
    yield "uplink", *setting, "final bits per byte", "time computing", "groups of all four"
    tried = read("race.json")["tried"]
    for row in sorted(tried, key=lambda row: (row["setting"]["link_mbit"], row["bits_per_byte"])):
        one = row["setting"]
        marks = {f"PowerSGD of rank {one['rank']}": one["rank"], "delayed": one["delays"], "patched": one["patched"]}
        averages = ", ".join([one["averages"], *(mark for mark, holds in marks.items() if holds)])
        setting = averages, *(one[key] for key in ("epoch_steps", "codec", "inner_lr", "muon_momentum"))
        figures = f"{row['bits_per_byte']:.3f}", f"{100 * row['compute_share']:.0f} %"
        yield f"{one['link_mbit']} Mbit/s", *setting, *figures, f"{row['with_all_peers']} of {row['exchanges']}"
    commits = ", ".join(f"`{commit}`" for commit in dict.fromkeys(row["commit"] for row in tried))
    yield f"The rows come from the commits {commits}."
    yield Source("race-search.json", "python -m tests.lab.race.search")
