"""Shared preference tuning (DPO) of a LoRA adapter with trl. Lines (1) to (4) differ from training alone.

Found a members' run with `--adopt MODEL --lora 16`. Each member then lets its peer start this script:

    tapestry join INVITATION --data data/ --trainer "python examples/trl_dpo.py data/pairs.jsonl"

Each line of the file is a JSON object with `prompt`, `chosen` and `rejected`, as strings or as lists of messages.
The reference model is the adopted model without the adapter, on every peer and after every restart.
The script's output goes to `trainer/output.log` in the peer's state folder. See docs/guides/frameworks.md for more.
"""

import argparse
import os
import secrets
from pathlib import Path

import torch
from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import DPOConfig, DPOTrainer

import swarm


def main() -> None:
    options = read_options()
    scratch = Path(os.environ["TAPESTRY_SCRATCH"])  # where a sandboxed script can keep its results
    cache = Path(os.environ["XDG_CACHE_HOME"])  # unlike `scratch`, it is hidden from the node, which has the network
    pairs = Dataset.from_json(options.pairs, cache_dir=str(cache / "datasets"))
    has_gpu = torch.cuda.is_available()

    with swarm.join() as run:  # (1) takes the place that the peer has kept for this script
        training = run.charter.training
        arguments = DPOConfig(
            output_dir=str(scratch / "dpo"),
            beta=options.beta,
            max_length=training.sequence_length,
            include_num_input_tokens_seen="non_padding",  # updates are weighted by their tokens
            per_device_train_batch_size=training.batch_size,
            # The callback multiplies this constant rate by the run's warm-up, decay and steering.
            learning_rate=training.inner_lr,
            lr_scheduler_type="constant",
            num_train_epochs=options.epochs,
            # With the default seed, all peers would shuffle alike. A new seed at each start also keeps a restarted
            # peer from replaying the batches since its checkpoint.
            seed=secrets.randbits(31),
            ignore_data_skip=True,
            bf16=has_gpu,
            save_steps=training.inner_steps,
            save_total_limit=2,
            disable_tqdm=True,
        )
        frozen = swarm.frozen_folder(run)  # (2) the verified weights of the adopted model
        trainer = DPOTrainer(
            model=AutoModelForCausalLM.from_pretrained(frozen, dtype=torch.bfloat16 if has_gpu else torch.float32),
            # Let trl add the adapter, because it then switches the adapter off to get the reference. Given a trained
            # adapter, it would use a copy of that, and peers that start at different times would disagree.
            peft_config=swarm.lora_config(run),  # (3)
            args=arguments,
            train_dataset=pairs,
            processing_class=AutoTokenizer.from_pretrained(run.model_files()),
            callbacks=[swarm.TapestryCallback(run)],  # (4) loads the shared adapter and takes part in rounds
        )
        # A checkpoint supplies the optimizer's state and the step count. The Shared Base replaces its weights.
        trainer.train(resume_from_checkpoint=last_checkpoint(scratch / "dpo"))

    trainer.model.save_pretrained(scratch / "shared-base")  # the peer moves this into its state folder
    print(f"adapter of round {run.round}, after {trainer.state.global_step} steps on this peer")


def last_checkpoint(folder: Path) -> str | None:
    """Return the newest complete checkpoint, if there is one. The Trainer writes its own state last."""
    complete = [state.parent for state in folder.glob("checkpoint-*/trainer_state.json")]
    if not complete:
        return None
    return str(max(complete, key=lambda path: int(path.name.removeprefix("checkpoint-"))))


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Tune a shared LoRA adapter on preference pairs.")
    parser.add_argument("pairs", help="JSON lines file in the peer's data folder")
    parser.add_argument("--beta", type=float, default=0.1, help="higher values stay closer to the reference model")
    parser.add_argument("--epochs", type=int, default=3, help="leave after this many passes, unless the run ends first")
    options = parser.parse_args()
    if "TAPESTRY_SCRATCH" not in os.environ:
        parser.error('let a peer start this script: tapestry join INVITATION --data DIR --trainer "python ..."')
    return options


if __name__ == "__main__":
    main()
