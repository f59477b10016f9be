"""Result tables of the three-site reranker study. Each docstring is printed with its table, as `table.py` explains."""

from tests.reference.results.table import Rows, Source, read, table

_RESULT = "adapters/rerankers.json"


def _format_difference(cell: dict[str, float]) -> str:
    text = f"{cell['difference']:+.3f} ± {cell['margin']:.3f}"
    excludes_zero = abs(cell["difference"]) > cell["margin"]
    return f"**{text}**" if excludes_zero else text


def _generate_model_rows(metric: str) -> Rows:
    models = read(_RESULT)[metric]["models"]
    pretrained = models.pop("pretrained")
    yield "model", *pretrained
    yield "pretrained", *(f"{cell['mean']:.3f}" for cell in pretrained.values())
    for model, by_site in models.items():
        yield model, *(f"{cell['mean']:.3f} ({_format_difference(cell)})" for cell in by_site.values())
    yield Source(_RESULT)


@table("Every model on every site", "Measured")
def ranks() -> Rows:
    """Three sites [tune a reranker](../../guides/rerankers.md#compare-with-training-alone). The figures are mean
    reciprocal ranks (MRR) on each site's test queries, where 1 is perfect and guessing gives 0.521. Brackets hold the
    change from the pretrained model with its paired 95 % interval, in bold if that excludes zero.

    All settings were fixed before any model was scored, and none was tuned. The intervals cover the choice of test
    queries, taken in groups that share their passages. They do not cover the seed, of which there is one, and are not
    corrected for the number of comparisons.
    """
    yield from _generate_model_rows("mrr")
    document = read(_RESULT)
    queries = document["queries"]
    yield (
        f"Each site has {queries['train']} training queries, and {queries['test']} test queries with "
        f"{document['candidates']} candidates. A query and a passage together are cut to {document['max_tokens']} "
        "tokens."
    )
    yield (
        f"`{document['model']}` gets an adapter of rank {document['rank']}. A site makes {document['rounds']} rounds "
        f"of {document['inner_steps']} steps with {document['batch_size']} queries, at a rate of {document['rate']}."
    )


@table("What a site gains", "Measured")
def comparisons() -> Rows:
    """Each row compares two models that a site could use, so "local" means the site's own in each column. A higher MRR
    and a lower loss are better.
    """
    document = read(_RESULT)
    yield "metric", "model", "minus", *document["mrr"]["comparisons"][0]["sites"]
    for metric, label in (("mrr", "MRR"), ("loss", "loss")):
        for row in document[metric]["comparisons"]:
            yield label, row["model"], row["baseline"], *map(_format_difference, row["sites"].values())
    yield Source(_RESULT)


@table("Test losses", "Measured")
def losses() -> Rows:
    """The cross-entropy of picking the relevant passage, in nats, where guessing gives 1.386. It also falls if a model
    merely becomes less overconfident, without ranking any better.
    """
    yield from _generate_model_rows("loss")
