"""Scores models on every site's test queries."""

from pathlib import Path

import torch
from peft import PeftModel
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from tests.lab.rerankers.example import reranker
from tests.lab.rerankers.settings import DATA_FOLDER, PRETRAINED_FOLDER
from tests.lab.rerankers.sites import CANDIDATES, SITES


@torch.no_grad()
def score_model(adapter: Path | None) -> dict[str, dict[str, list[float]]]:
    """Return the mean of each metric in each group of queries, by site. Without an adapter, the model is pretrained."""
    tokenizer = AutoTokenizer.from_pretrained(PRETRAINED_FOLDER)
    model = AutoModelForSequenceClassification.from_pretrained(PRETRAINED_FOLDER)
    if adapter is not None:
        model = PeftModel.from_pretrained(model, adapter).merge_and_unload()
    model.eval()

    by_site = {}
    for site in SITES:
        queries = reranker.read_queries(DATA_FOLDER / "test" / f"{site}.jsonl")
        mrrs = []
        losses = []
        for start in range(0, len(queries), CANDIDATES):
            scores_QC = reranker.score(model, tokenizer, queries[start : start + CANDIDATES])
            mrrs.append(reranker.reciprocal_ranks(scores_QC).mean().item())
            losses.append(reranker.cross_entropies(scores_QC).mean().item())
        by_site[site] = {"mrr": mrrs, "loss": losses}
    return by_site
