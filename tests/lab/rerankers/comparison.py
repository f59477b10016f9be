"""Compares the models' scores, with paired intervals.

The queries of a group share their passages, so the groups are the independent observations.
"""

from collections.abc import Sequence
from statistics import fmean

from swarm.telemetry.paired import paired_interval
from tests.lab.rerankers.sites import SITES

Scores = dict[str, dict[str, dict[str, list[float]]]]
"""The value of each group of test queries, by model, site and metric."""
METRICS = ("mrr", "loss")
COMPARISONS = (
    ("local", "pretrained"),
    ("shared", "pretrained"),
    ("shared with local head", "pretrained"),
    ("pooled", "pretrained"),
    ("shared", "local"),
    ("shared with local head", "local"),
    ("shared with local head", "shared"),
    ("shared with local head", "pooled"),
)


def paired_difference(values: Sequence[float], baseline: Sequence[float]) -> dict[str, float]:
    """Return the mean difference, and half the width of its 95 % interval."""
    low, high = paired_interval(baseline, values)
    return {"difference": (low + high) / 2, "margin": (high - low) / 2}


def summarise(scores: Scores, metric: str) -> dict:
    """Return every model's mean on every site, and the comparisons between the models that each site would use."""
    models = {}
    for model, by_site in scores.items():
        models[model] = {}
        for site in SITES:
            values = by_site[site][metric]
            change = paired_difference(values, scores["pretrained"][site][metric])
            models[model][site] = {"mean": fmean(values), **change}

    comparisons = []
    for model, baseline in COMPARISONS:
        values = _at_own_sites(scores, model, metric)
        baseline_values = _at_own_sites(scores, baseline, metric)
        differences = {site: paired_difference(values[site], baseline_values[site]) for site in values}
        comparisons.append({"model": model, "baseline": baseline, "sites": differences})
    return {"models": models, "comparisons": comparisons}


def _at_own_sites(scores: Scores, kind: str, metric: str) -> dict[str, list[float]]:
    """Return each site's values with its own model of this kind, and all of them together as "all"."""
    by_site = {}
    for site in SITES:
        model = kind if kind in scores else f"{kind} ({site})"
        by_site[site] = scores[model][site][metric]
    by_site["all"] = [value for site in SITES for value in by_site[site]]
    return by_site
