"""Runs the commands of docs/guides/frameworks.md, with two real peers each for Lightning, DPO and GRPO.

`PageReader` runs the commands of the chosen sections in order, including those that a test does not name:

- "Prepare" copies the example scripts into a new folder, and changes into it.
- "Lightning" saves an untrained autoencoder as autoencoder.safetensors, founds a run on it and starts the server. It
  starts `lightning_loop.py` for ada and for bo, finishes the run, and exports the model to autoencoder/.
- "Data for DPO and GRPO" writes a toy task to ada-data/ and bo-data/: name the larger of two digits.
- "DPO" and "GRPO" each found a LoRA run of the members ada and bo, and start the server. Both members join with the
  example script as their trainer, and the adapter is exported to dpo-adapter/ or grpo-adapter/.
"""

import json
import re
import runpy
import signal
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file, load_model, save_model
from tokenizers import Tokenizer, models, pre_tokenizers
from torch import Tensor, nn
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from swarm import events
from tests.long import LAB
from tests.pages import code_blocks, runnable_commands
from tests.paths import ROOT
from tests.processes.commands import Peer, RunningCommand, run_json, wait_for, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK
from tests.processes.page_reader import PageReader
from tests.processes.slow_steps import SlowSteps
from tests.processes.starting import start_bootstrap, start_script

PAGE = ROOT / "docs/guides/frameworks.md"
MODEL_ON_PAGE = "EleutherAI/pythia-14m"
MEMBERS = ("ada", "bo")
ADAPTER_FILE = "adapter_model.safetensors"
LOW_LOSS = 0.05
"""A trained autoencoder's loss is below this."""

# The sizes of the page's DPO and GRPO runs.
ROUNDS = 6
ROUND_STEPS = 10
BATCH_SIZE = 4
GROUP_SIZE = 8
"""GRPO samples this many answers to each prompt."""
SEQUENCE_TOKENS = 8
"""A toy prompt and its answer have this many words."""

# With a higher rate, the tiny model learns its task in shorter rounds than the page's.
HIGH_RATE = ("--inner-lr", 0.008)
DPO_STEPS = 4
GRPO_STEPS = 6

CHAT_TEMPLATE = (
    "{% for message in messages %}{{ message.content }} "
    "{% if message.role == 'assistant' %}<end> {% endif %}{% endfor %}"
)


def assert_same_weights(*files: Path) -> None:
    first, *others = (load_file(file) for file in files)
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)


def test_the_tested_sections_have_all_commands_of_the_page() -> None:
    tested_sections = ("Prepare", "Lightning", "Data for DPO and GRPO", "DPO", "GRPO")

    assert runnable_commands(PAGE, tested_sections) == runnable_commands(PAGE)


# --- Lightning --------------------------------------------------------------------------------------------------------


def printed_losses(script: RunningCommand) -> list[float]:
    """Return the losses that a running `lightning_loop.py` has printed so far, one for each epoch."""
    assert script.is_running, script.stderr
    return [float(loss) for loss in re.findall(r"loss (\S+)\n", script.stdout)]


def autoencoder_loss(weights: Path | str) -> Tensor:
    """Return the loss of the example's autoencoder with these weights, on new data."""
    example = runpy.run_path("lightning_loop.py")
    model = example["Autoencoder"]()
    load_model(model, weights)
    return model.loss(example["draw_waves"](1000))


def shorten_epochs(script: Path) -> None:
    """Give a copy of the example shorter epochs, because it prints its loss only at their ends."""
    source = script.read_text()
    assert source.count("500 * BATCH_SIZE") == 1
    script.write_text(source.replace("500 * BATCH_SIZE", "80 * BATCH_SIZE"))


def spoil_weights(checkpoint_path: Path) -> int:
    """Overwrite the weights in a Lightning checkpoint with nonsense, and return the checkpoint's step."""
    checkpoint = torch.load(checkpoint_path, weights_only=True)
    for weights in checkpoint["state_dict"].values():
        weights.fill_(100.0)
    torch.save(checkpoint, checkpoint_path)
    return checkpoint["global_step"]


def test_lightning_peers_resume_and_end_with_the_exported_model(slow_steps: SlowSteps, tmp_path: Path) -> None:
    slow_steps.set_delay(0.02)  # so that a round has about as many steps on a fast machine as on a busy one
    checkpoint_of_bo = Path("bo/lightning/last.ckpt")
    with PageReader(PAGE, tmp_path, sections=("Prepare", "Lightning")) as reader:
        # Both peers train until the model is good.
        reader.run("tapestry found", "--round-seconds", 0.5)
        shorten_epochs(Path("lightning_loop.py"))
        server = reader.bootstrap()
        ada = reader.start("python lightning_loop.py INVITE --state ada", "--listen", LOOPBACK)
        bo = reader.start("python lightning_loop.py INVITE --state bo", "--listen", LOOPBACK)
        server.wait_for(events.RoundCommitted, lambda event: len(event.trained) == 2)
        wait_for("a low loss", lambda: any(loss < LOW_LOSS for loss in printed_losses(ada)))

        # After a restart, bo must take its step from the checkpoint, but its weights from the run.
        assert bo.end(signal.SIGINT) == 0, bo.stderr
        saved_step = spoil_weights(checkpoint_of_bo)
        bo = reader.restart(bo)
        wait_for("the restart", lambda: "starting at step" in bo.stdout or not bo.is_running)
        wait_for("an epoch after the restart", lambda: bool(printed_losses(bo)))
        assert f"starting at step {saved_step}," in bo.stdout
        assert printed_losses(bo)[0] < 2 * LOW_LOSS

        # Both peers end with the exported model, which has learnt the task.
        reader.run("tapestry run finish")
        for process in (ada, bo, server):
            assert process.end() == 0, process.stderr
        reader.run("tapestry export")
        exported = Path("autoencoder/model.safetensors")
        assert_same_weights(exported, Path("ada.safetensors"), Path("bo.safetensors"))
        assert autoencoder_loss("autoencoder.safetensors") > 0.4, "the untrained model"
        assert autoencoder_loss(exported) < LOW_LOSS

        # Bo's optimizer has counted the steps from before the restart too.
        final_checkpoint = torch.load(checkpoint_of_bo, weights_only=True)
        optimizer_step = final_checkpoint["optimizer_states"][0]["state"][0]["step"]
        assert optimizer_step == final_checkpoint["global_step"]
        assert optimizer_step > saved_step


VARIANT_SCRIPT = """
import torch
import lightning_loop as example

class Variant(example.Autoencoder):
{methods}

example.Autoencoder = Variant
example.main()
"""
"""The Lightning example with some of its methods replaced."""
MANUAL_OPTIMIZATION = """
automatic_optimization = False

def training_step(self, waves_BL):
    loss = self.loss(waves_BL)
    self.log("loss", loss, on_epoch=True)
    self.manual_backward(loss)
    for optimizer in self.optimizers():
        optimizer.step()
        optimizer.zero_grad()
    self.rounds.count_step()
"""
SCHEDULER = """
def configure_optimizers(self):
    self.rounds = self.run.wrap(self, torch.optim.AdamW(self.parameters()))
    return [self.rounds], [torch.optim.lr_scheduler.StepLR(self.rounds, step_size=1, gamma=0.5)]

def training_step(self, waves_BL):
    assert self.rounds.inner.param_groups[0]["lr"] == 0.001 * 0.5**self.current_epoch
    loss = self.loss(waves_BL)
    self.log("loss", loss, on_epoch=True)
    return loss
"""


@LAB
@pytest.mark.parametrize("variant", ["two optimizers", "scheduler"])
def test_a_lightning_module_that_ends_by_epochs_hands_over_its_steps(variant: str, tmp_path: Path) -> None:
    (two_optimizers,) = code_blocks(PAGE, "python")  # the page's `configure_optimizers`
    methods = SCHEDULER if variant == "scheduler" else two_optimizers + MANUAL_OPTIMIZATION

    with PageReader(PAGE, tmp_path, sections=("Prepare",)) as reader:
        reader.run("cd out/frameworks")  # the section's last command
        Path("variant.py").write_text(VARIANT_SCRIPT.format(methods=textwrap.indent(methods, "    ")))
        untrained = runpy.run_path("lightning_loop.py")["Autoencoder"]()
        save_model(untrained, "first.safetensors")
        run_json("found", "run", "--name", "run", "--open", "--adopt", "first.safetensors", "--round-seconds", 3)
        invite = wait_for_bootstrap(start_bootstrap(reader, Path("server"), "run/charter.toml", "--json"))["invite"]

        # The second start resumes after the first epoch. Each time, the run must end up with all of the script's steps.
        options = ("--state", "ada", "--listen", LOOPBACK, "--out", "ada.safetensors")
        for epochs in (1, 2):
            script = start_script(reader, (sys.executable, "variant.py"), invite, *options, "--epochs", epochs)
            assert script.end() == 0, script.stderr
            run_json("export", "ada", "--out", f"epoch-{epochs}")
            assert_same_weights(Path(f"epoch-{epochs}/model.safetensors"), Path("ada.safetensors"))
            assert script.stdout.count(": loss") == 2, "one epoch and the final line"

        assert autoencoder_loss("ada.safetensors") < LOW_LOSS


# --- DPO and GRPO with trl --------------------------------------------------------------------------------------------


@pytest.fixture
def tiny_model(tmp_path: Path) -> Path:
    """A random Llama that knows only the toy task's words, so that it sometimes guesses an answer."""
    words = ["<end>", "The", "larger", "of", "and", "is", *"0123456789"]
    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, unk_token="<end>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()

    config = LlamaConfig(
        vocab_size=256,  # the smallest that Tapestry supports
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        max_position_embeddings=64,
        bos_token_id=None,
        eos_token_id=0,
    )
    torch.manual_seed(0)
    model = LlamaForCausalLM(config)
    with torch.no_grad():
        model.lm_head.weight.normal_(std=0.1)  # the head stays frozen, and must allow confident answers
        # One constant feature acts as a bias against the unused part of the vocabulary.
        model.model.embed_tokens.weight[:, 0] = 0.1
        model.lm_head.weight[len(words) :, 0] = -2.0

    folder = tmp_path / "tiny"
    model.save_pretrained(folder)
    wrapped = PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>", chat_template=CHAT_TEMPLATE)
    wrapped.save_pretrained(folder)
    return folder


def follow_trl_section(method: str, model: Path) -> PageReader:
    """Return a reader of the section "DPO" or "GRPO" and its preparations, with `model` in place of the page's."""
    sections = ("Prepare", "Data for DPO and GRPO", method)
    return PageReader(PAGE, model.parent, values={MODEL_ON_PAGE: str(model)}, sections=sections)


def seed_by_member(reader: PageReader, script: Path) -> None:
    """Prepare the section's folder, and replace the random seed in its copy of a script by one for each member.

    How much two tiny peers learn in six rounds varies with their seeds, so a test of that must fix them.
    """
    reader.run("python toy_rows.py bo-data")  # the last of the preparations, which include copying the scripts
    source = script.read_text()
    assert source.count("secrets.randbits(31)") == 1
    # The script's first argument is the path of the member's own data.
    script.write_text("import sys\n" + source.replace("secrets.randbits(31)", "sum(sys.argv[1].encode())"))


def start_members(reader: PageReader, *options: str, training: Sequence[object] = ("--inner-lr", 0.003)) -> list[Peer]:
    """Found the section's run, and start its server and both peers. In `options`, NAME stands for the member."""
    reader.run("tapestry found", *training)
    server = reader.start_peer("tapestry bootstrap", "--state", "server", "--json")
    peers = []
    for name in MEMBERS:
        reader.values["INVITATION"] = wait_for_bootstrap(server)["invitations"][name]
        own_options = [option.replace("NAME", name) for option in options]
        peers.append(reader.start_peer("tapestry join", "--yes", *own_options))
    return peers


def trainer_output(peer: Peer) -> str:
    return (peer.state / "trainer/output.log").read_text()


def finish_and_export(
    reader: PageReader, peers: list[Peer], model: Path, export_folder: Path, rounds: int = ROUNDS
) -> PeftModel:
    """Wait until the peers have trained together for `rounds`, and check that both hold the exported adapter.

    Returns:
        The model with that adapter, as peft loads it.
    """
    for peer in peers:
        assert peer.end() == 0, peer.stderr + trainer_output(peer)
        assert f"adapter of round {rounds}," in trainer_output(peer)
        assert {len(event.trained) for event in peer.events_of(events.RoundCommitted)} == {len(MEMBERS)}

    reader.run("tapestry export")
    adapters_of_peers = [peer.state / "shared-base" / ADAPTER_FILE for peer in peers]
    assert_same_weights(export_folder / ADAPTER_FILE, *adapters_of_peers)
    return PeftModel.from_pretrained(LlamaForCausalLM.from_pretrained(model), export_folder)


def assert_tokens_per_update(peers: list[Peer], expected: int) -> None:
    for peer in peers:
        assert {update.tokens for update in peer.events_of(events.UpdateReady)} == {expected}


def read_rows(path: Path | str) -> list[dict[str, str]]:
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


@torch.no_grad()
def log_probabilities(model: PeftModel, tokenizer_folder: Path, rows: list[dict[str, str]], column: str) -> Tensor:
    """Return, for each row, the log-probability that the digit in `column` follows the prompt."""
    tokenizer = AutoTokenizer.from_pretrained(tokenizer_folder)
    tokens_BL = torch.tensor([tokenizer.encode(f"{row['prompt']} {row[column]}") for row in rows])
    logits_BV = model(input_ids=tokens_BL[:, :-1]).logits[:, -1]
    return -nn.functional.cross_entropy(logits_BV, tokens_BL[:, -1], reduction="none")


def preference_margins(model: PeftModel, tokenizer_folder: Path, pairs: list[dict[str, str]]) -> Tensor:
    """Return, for each pair, by how many nats the model prefers the chosen answer to the rejected one."""
    chosen = log_probabilities(model, tokenizer_folder, pairs, "chosen")
    rejected = log_probabilities(model, tokenizer_folder, pairs, "rejected")
    return chosen - rejected


def test_dpo_peers_learn_both_members_preferences(tiny_model: Path) -> None:
    with follow_trl_section("DPO", tiny_model) as reader:
        seed_by_member(reader, Path("trl_dpo.py"))
        peers = start_members(reader, training=("--inner-steps", DPO_STEPS, *HIGH_RATE))
        model = finish_and_export(reader, peers, tiny_model, Path("dpo-adapter"))

        tokens_per_pair = 2 * (SEQUENCE_TOKENS + 1)  # both answers count, each with its prompt and its end token
        assert_tokens_per_update(peers, DPO_STEPS * BATCH_SIZE * tokens_per_pair)
        for name in MEMBERS:
            pairs = read_rows(f"{name}-data/pairs.jsonl")
            with model.disable_adapter():
                margins_before = preference_margins(model, tiny_model, pairs)
            margins_after = preference_margins(model, tiny_model, pairs)
            share_preferring_chosen = (margins_after > 0).float().mean()
            assert margins_after.mean() > margins_before.mean() + 3
            assert share_preferring_chosen >= 0.75


def test_grpo_peers_learn_both_members_answers(tiny_model: Path) -> None:
    with follow_trl_section("GRPO", tiny_model) as reader:
        seed_by_member(reader, Path("trl_grpo.py"))
        peers = start_members(reader, training=("--inner-steps", GRPO_STEPS, *HIGH_RATE))
        model = finish_and_export(reader, peers, tiny_model, Path("grpo-adapter"))

        assert_tokens_per_update(peers, GRPO_STEPS * BATCH_SIZE * GROUP_SIZE * SEQUENCE_TOKENS)
        for name in MEMBERS:
            problems = read_rows(f"{name}-data/problems.jsonl")
            with model.disable_adapter():
                chance_before = log_probabilities(model, tiny_model, problems, "answer").exp().mean()
            chance_after = log_probabilities(model, tiny_model, problems, "answer").exp().mean()
            assert chance_before < 0.1
            assert chance_after > 0.25


def rewrite_as_conversations(path: Path) -> None:
    """Rewrite a file of the toy task with lists of messages in place of strings."""
    roles = {"prompt": "user", "chosen": "assistant", "rejected": "assistant"}
    rows = read_rows(path)
    for row in rows:
        for column in row.keys() & roles.keys():
            row[column] = [{"role": roles[column], "content": row[column]}]
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))


@LAB
@pytest.mark.parametrize("method", ["DPO", "GRPO"])
def test_peers_with_conversations_resume_with_the_same_reference(method: str, tiny_model: Path) -> None:
    with follow_trl_section(method, tiny_model) as reader:
        reader.run("python toy_rows.py bo-data")  # the last command that writes data
        for path in Path().glob("*-data/*.jsonl"):
            rewrite_as_conversations(path)

        # Both peers stop after four rounds, and the same commands then train the remaining ones.
        stopped_peers = start_members(reader, "--max-rounds", "4")
        for peer in stopped_peers:
            assert peer.end() == 0, peer.stderr + trainer_output(peer)
        resumed_peers = []
        for peer in stopped_peers:
            resumed = Peer(peer.state, "--max-rounds", ROUNDS, command=peer.process.args, subcommand=None)
            reader.callback(resumed.kill)
            resumed_peers.append(resumed)
        finish_and_export(reader, resumed_peers, tiny_model, Path(f"{method.lower()}-adapter"))

        for peer in resumed_peers:
            assert f"after {ROUNDS * ROUND_STEPS} steps" in trainer_output(peer)
            # If trl had copied the resumed adapter as its reference model, peft would have saved that copy too.
            saved = peer.state / "shared-base"
            assert list(saved.rglob(ADAPTER_FILE)) == [saved / ADAPTER_FILE]


@LAB
def test_dpo_peers_that_end_by_epochs_hand_over_their_last_steps(tiny_model: Path) -> None:
    """Without `--epochs` the script trains for three epochs, which are 15 steps or one and a half rounds."""
    with follow_trl_section("DPO", tiny_model) as reader:
        peers = start_members(reader, "--trainer", "python trl_dpo.py NAME-data/pairs.jsonl")
        finish_and_export(reader, peers, tiny_model, Path("dpo-adapter"), rounds=2)

        for peer in peers:
            assert [update.steps for update in peer.events_of(events.UpdateReady)] == [ROUND_STEPS, 5]
