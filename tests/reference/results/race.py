"""Result tables on races against hivemind. Each docstring is printed with its table, as `table.py` explains."""

from typing import Any

from tests.reference.results.table import Rows, Source, format_percent, format_verdict, read, table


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
    Tapestry sends more bytes because it averages more often, and because protocol overhead is at least half of its
    traffic with so small a model.

    ![Held-out loss against time, on both links](RESULTS/race.png)

    - hivemind waits for each averaging, even with `delay_state_averaging`. The `patched` rows remove that wait, which
      none of its options can do, and they do not count towards the verdict.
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
    overrun_shares = []
    for link in read("race.json")["links"]:
        for contestant in link["contestants"]:
            yield _format_contestant_row(link, contestant)
            overrun_shares.append(contestant["overrun_share"])
        yield (
            f"At {link['link_mbit']} Mbit/s the target is {link['target_bits_per_byte']:.3f} bits per byte. "
            f"Reaching it first: {format_verdict(link['is_sooner'])}."
        )
    yield f"At most {format_percent(max(overrun_shares))} of a contestant's steps took longer than planned."
    yield Source("race.json", "make lab NAME=race")


def _describe_averaging(setting: Any) -> str:
    """Return what hivemind averages in this setting, followed by the options that are on."""
    parts = [setting["averages"]]
    if setting["rank"]:
        parts.append(f"PowerSGD of rank {setting['rank']}")
    if setting["delays"]:
        parts.append("delayed")
    if setting["patched"]:
        parts.append("patched")
    return ", ".join(parts)


@table("hivemind's settings", "Measured")
def race_search() -> Rows:
    """The race uses hivemind's best setting for each link from this search, in which each row is a whole race. The
    search is coarse: it has no epochs shorter than the best one, and does not average gradients on the slow link.
    hivemind also gets three advantages: the exact mean of its peers' weights is scored, its DHT uses no bandwidth, and
    its groups form without waiting for `matchmaking_time`.
    """
    setting_titles = "averages", "steps an epoch", "codec", "rate", "momentum"
    yield "uplink", *setting_titles, "final bits per byte", "time computing", "groups of all four"
    trials = read("race.json")["tried"]
    for trial in sorted(trials, key=lambda trial: (trial["setting"]["link_mbit"], trial["bits_per_byte"])):
        setting = trial["setting"]
        yield (
            f"{setting['link_mbit']} Mbit/s",
            _describe_averaging(setting),
            setting["epoch_steps"],
            setting["codec"],
            setting["inner_lr"],
            setting["muon_momentum"],
            f"{trial['bits_per_byte']:.3f}",
            format_percent(trial["compute_share"], decimals=0),
            f"{trial['with_all_peers']} of {trial['exchanges']}",
        )

    distinct_commits = dict.fromkeys(trial["commit"] for trial in trials)
    commits = ", ".join(f"`{commit}`" for commit in distinct_commits)
    yield f"The rows come from the commits {commits}."
    yield Source("race-search.json", "python -m tests.lab.race.search")
