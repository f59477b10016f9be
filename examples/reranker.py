r"""Sites tune one LoRA adapter of a reranker together, and each keeps a head of its own.

Each site needs the same revision of the pretrained model, because the run does not check the frozen weights. Its folder
has train.jsonl and validation.jsonl, whose rows look like {"query": "...", "positive": "...", "negatives": ["..."]}.
Its policy gives both files `field = "positive"` and the use `shared-base`, although only the first is trained on. For a
trial on Debian, these commands download the model and write the folders of three sites:

    hf download cross-encoder/ms-marco-MiniLM-L6-v2 --local-dir minilm \
        config.json model.safetensors tokenizer.json tokenizer_config.json
    python -m tests.lab.rerankers.sites data

`found --lora` takes only causal language models, so the founder adopts a file with the tensors to share:

    python examples/reranker.py init adapter.safetensors --model minilm
    tapestry found run --name rerankers --secure --adopt adapter.safetensors \
        --member manuals=DE --member computing=DE --member senses=DE \
        --rounds 6 --inner-steps 10 --batch-size 8 --inner-lr 0.001 --wait
    tapestry bootstrap --charter run/charter.toml

Each site then starts the loop as the trainer of its peer:

    tapestry join INVITATION --data data/manuals --state manuals --max-rounds 6 \
        --trainer "python examples/reranker.py train data/manuals --model minilm"

At the end, `manuals/local-model` holds the shared adapter and the site's head, for `PeftModel.from_pretrained`. To
share the head too, give `--share-head` to `init` and to every `train`. The result is then in `manuals/shared-base`.

Shapes: Q queries, C candidates of a query, of which the first is the relevant one.
"""

import argparse
import json
import os
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import save_file
from torch import Tensor
from transformers import AutoModelForSequenceClassification, AutoTokenizer, BatchEncoding, PreTrainedTokenizerBase

import swarm

HEAD = "classifier"
RANK = 8
MAX_TOKENS = 40
"""The limit on a query and a passage together. It suits a CPU, and the model takes up to 512."""


@dataclass(frozen=True)
class Query:
    """A query with one relevant passage and some irrelevant ones."""

    text: str
    positive: str
    negatives: list[str]


def train(options: argparse.Namespace) -> None:
    """Take part in the run, and save the shared adapter together with this site's head."""
    queries = shuffle_endlessly(read_queries(options.data / "train.jsonl"), options.seed)
    validation = read_queries(options.data / "validation.jsonl")
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    model = load_model(options.model)

    with swarm.join() as run:
        adamw = torch.optim.AdamW(trained_parameters(model).values())
        optimizer = run.wrap(model, adamw, local=[] if options.share_head else [HEAD])
        optimizer.add_metrics(lambda _: validate(model, tokenizer, validation), higher_is_better=True)
        while not optimizer.is_finished:
            batch = list(islice(queries, run.charter.training.batch_size))
            loss = compute_gradients(model, tokenizer, batch)
            swarm.set_rate(optimizer)
            optimizer.report(tokens=len(batch), loss=loss)
            optimizer.step()
            optimizer.zero_grad()

    scratch = Path(os.environ["TAPESTRY_SCRATCH"])  # where a sandboxed script can keep its results
    model.save_pretrained(scratch / "shared-base")


def write_initial_tensors(options: argparse.Namespace) -> None:
    """Write the tensors that the run will share. A head that is not in this file is unknown to the run."""
    parameters = trained_parameters(load_model(options.model))
    shared = {name: tensor.detach() for name, tensor in parameters.items() if options.share_head or HEAD not in name}
    save_file(shared, options.file)


def load_model(folder: Path) -> PeftModel:
    """Return the frozen reranker with a new adapter, which is always the same, and a trainable copy of its head."""
    reranker = AutoModelForSequenceClassification.from_pretrained(folder)
    config = LoraConfig(r=RANK, lora_alpha=2 * RANK, target_modules=["query", "value", "dense"], task_type="SEQ_CLS")
    torch.manual_seed(0)
    model = get_peft_model(reranker, config)
    model.eval()  # a run this short needs no dropout
    return model.to("cuda" if torch.cuda.is_available() else "cpu")


def trained_parameters(model: PeftModel) -> dict[str, Tensor]:
    return {name: tensor for name, tensor in model.named_parameters() if tensor.requires_grad}


def encode(tokenizer: PreTrainedTokenizerBase, queries: Sequence[Query]) -> BatchEncoding:
    """Return one sequence for each candidate of each query."""
    pairs = [(query.text, passage) for query in queries for passage in (query.positive, *query.negatives)]
    return tokenizer(pairs, padding=True, truncation=True, max_length=MAX_TOKENS, return_tensors="pt")


def score(model: PeftModel, tokenizer: PreTrainedTokenizerBase, queries: Sequence[Query]) -> Tensor:
    """Return the relevance scores [Q, C] of queries that have equally many candidates."""
    inputs = encode(tokenizer, queries).to(model.device)
    return model(**inputs).logits.view(len(queries), -1)


def cross_entropies(scores_QC: Tensor) -> Tensor:
    """Return each query's loss for picking the relevant passage among its candidates."""
    return -scores_QC.log_softmax(dim=1)[:, 0]


def reciprocal_ranks(scores_QC: Tensor) -> Tensor:
    """Return 1 / rank of each query's relevant passage. Ties and NaN count against it, so a broken model is last."""
    beaten_Q = (scores_QC < scores_QC[:, :1]).sum(dim=1)
    return 1 / (scores_QC.shape[1] - beaten_Q)


def compute_gradients(model: PeftModel, tokenizer: PreTrainedTokenizerBase, batch: Sequence[Query]) -> float:
    """Leave the clipped gradients of a batch in the model, and return its loss."""
    loss = cross_entropies(score(model, tokenizer, batch)).mean()
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    return loss.item()


def validate(model: PeftModel, tokenizer: PreTrainedTokenizerBase, queries: Sequence[Query]) -> dict[str, list[float]]:
    """Return one value for each query, from which the peer computes their mean and a paired interval."""
    return {"validation MRR": [reciprocal_ranks(score(model, tokenizer, [query])).item() for query in queries]}


def shuffle_endlessly(queries: Sequence[Query], seed: int | None) -> Iterator[Query]:
    """Yield the queries epoch after epoch, each time with one of their negatives.

    Without a seed, a restarted loop draws new batches, as secure aggregation requires.
    """
    generator = random.Random(seed)
    while True:
        for query in generator.sample(queries, len(queries)):
            yield replace(query, negatives=[generator.choice(query.negatives)])


def read_queries(path: Path) -> list[Query]:
    queries = []
    with path.open(encoding="utf-8") as lines:
        for number, line in enumerate(lines, start=1):
            if not line.strip():
                continue
            try:
                row = json.loads(line)
            except ValueError:
                raise SystemExit(f"line {number} of {path} is not JSON") from None
            match row:
                case {"query": str(text), "positive": str(positive), "negatives": [str(), *_] as negatives}:
                    queries.append(Query(text, positive, negatives))
                case _:
                    raise SystemExit(f'line {number} of {path} needs "query", "positive" and a list of "negatives"')
    if not queries:
        raise SystemExit(f"{path} has no queries")
    return queries


def main() -> None:
    parser = argparse.ArgumentParser(description="Tune a reranker together with other sites.")
    commands = parser.add_subparsers(required=True)

    init = commands.add_parser("init", help="write the initial tensors for `tapestry found --adopt`")
    init.add_argument("file", type=Path, help="the safetensors file to write")
    init.set_defaults(command=write_initial_tensors)

    loop = commands.add_parser("train", help="train under `tapestry join --trainer`")
    loop.add_argument("data", type=Path, help="the peer's data folder, with train.jsonl and validation.jsonl")
    loop.add_argument("--seed", type=int, help="fix the batches; only for experiments, since a restart repeats them")
    loop.set_defaults(command=train)

    for command in (init, loop):
        command.add_argument("--model", required=True, type=Path, help="the pretrained reranker's folder")
        command.add_argument("--share-head", action="store_true", help="average the head too; all sites must agree")
    options = parser.parse_args()
    options.command(options)


if __name__ == "__main__":
    main()
