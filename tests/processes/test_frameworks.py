"""The commands of docs/guides/frameworks.md, with two real peers for each of the Lightning, DPO and GRPO examples."""

import json
import re
import runpy
import signal
import sys
import textwrap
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

PAGE = ROOT / "docs/guides/frameworks.md"
PAGE_MODEL = "EleutherAI/pythia-14m"
MEMBERS = ("ada", "bo")
ADAPTER_FILE = "adapter_model.safetensors"
ROUND_STEPS = 10
BATCH_SIZE = 4
GROUP_SIZE = 8
SEQUENCE_TOKENS = 8
"""A toy prompt and its answer have this many words."""
CHAT_TEMPLATE = (
    "{% for message in messages %}{{ message.content }} "
    "{% if message.role == 'assistant' %}<end> {% endif %}{% endfor %}"
)


def assert_same_weights(*files: Path) -> None:
    first, *others = (load_file(file) for file in files)
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)


def test_the_tested_sections_have_all_commands_of_the_page() -> None:
    assert runnable_commands(
        PAGE, ("Prepare", "Lightning", "Data for DPO and GRPO", "DPO", "GRPO")
    ) == runnable_commands(PAGE)


def printed_losses(script: RunningCommand) -> list[float]:
    assert script.is_running, script.stderr
    return [float(loss) for loss in re.findall(r"loss (\S+)\n", script.stdout)]


def test_lightning_peers_resume_and_end_with_the_exported_model(tmp_path: Path) -> None:
    with PageReader(PAGE, tmp_path, sections=("Prepare", "Lightning")) as reader:
        reader.run("tapestry found", "--round-seconds", 0.5)
        server = reader.bootstrap()
        ada, bo = (reader.start("python lightning_loop.py INVITE", "--listen", LOOPBACK) for _ in MEMBERS)
        server.wait_for(events.RoundCommitted, lambda event: len(event.trained) == 2)
        wait_for("a low loss", lambda: any(loss < 0.05 for loss in printed_losses(ada)))
        assert bo.end(signal.SIGINT) == 0, bo.stderr

        # If the checkpoint's weights were used after the restart, they would ruin the run's model.
        checkpoint = torch.load("bo/lightning/last.ckpt", weights_only=True)
        for weights in checkpoint["state_dict"].values():
            weights.fill_(100.0)
        torch.save(checkpoint, "bo/lightning/last.ckpt")
        bo = reader.restart(bo)
        wait_for("an epoch after the restart", lambda: bool(printed_losses(bo)))
        assert f"starting at step {checkpoint['global_step']}," in bo.stdout
        assert printed_losses(bo)[0] < 0.1

        reader.run("tapestry run finish")
        for process in (ada, bo, server):
            assert process.end() == 0, process.stderr
        reader.run("tapestry export")

        exported = Path("autoencoder/model.safetensors")
        assert_same_weights(exported, Path("ada.safetensors"), Path("bo.safetensors"))
        resumed = torch.load("bo/lightning/last.ckpt", weights_only=True)
        assert resumed["optimizer_states"][0]["state"][0]["step"] == resumed["global_step"] > checkpoint["global_step"]
        example = runpy.run_path("lightning_loop.py")
        model = example["Autoencoder"]()
        waves = example["draw_waves"](1000)
        load_model(model, "autoencoder.safetensors")
        assert model.loss(waves) > 0.4
        load_model(model, exported)
        assert model.loss(waves) < 0.05


VARIANT_SCRIPT = """
import torch
import lightning_loop as example

class Variant(example.Autoencoder):
{methods}

example.Autoencoder = Variant
example.main()
"""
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
    (two_optimizers,) = code_blocks(PAGE, "python")
    methods = SCHEDULER if variant == "scheduler" else two_optimizers + MANUAL_OPTIMIZATION
    with PageReader(PAGE, tmp_path, sections=("Prepare",)) as reader:
        reader.run("cd")
        Path("variant.py").write_text(VARIANT_SCRIPT.format(methods=textwrap.indent(methods, "    ")))
        example = runpy.run_path("lightning_loop.py")
        model = example["Autoencoder"]()
        save_model(model, "first.safetensors")
        run_json("found", "run", "--name", "run", "--open", "--adopt", "first.safetensors", "--round-seconds", 3)
        server = RunningCommand("bootstrap", "--charter", "run/charter.toml", "--listen", LOOPBACK, "--json")
        reader.callback(server.kill)
        arguments = (
            wait_for_bootstrap(server)["invite"],
            "--state",
            "ada",
            "--listen",
            LOOPBACK,
            "--out",
            "ada.safetensors",
        )
        for epochs in (1, 2):
            script = RunningCommand("variant.py", *arguments, "--epochs", epochs, command=(sys.executable,))
            reader.callback(script.kill)
            assert script.end() == 0, script.stderr
            run_json("export", "ada", "--out", f"epoch-{epochs}")
            assert_same_weights(Path(f"epoch-{epochs}/model.safetensors"), Path("ada.safetensors"))
            assert script.stdout.count(": loss") == 2, "one epoch and the final line"
        load_model(model, "ada.safetensors")
        assert model.loss(example["draw_waves"](1000)) < 0.05


@pytest.fixture
def tiny_model(tmp_path: Path) -> Path:
    """A random Llama that knows only the toy task's words, so that it sometimes guesses an answer."""
    words = ["<end>", "The", "larger", "of", "and", "is", *"0123456789"]
    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, unk_token="<end>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    config = LlamaConfig(
        vocab_size=256,  # the least that Tapestry supports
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


def trl_reader(method: str, model: Path) -> PageReader:
    return PageReader(PAGE, model.parent, {PAGE_MODEL: str(model)}, ("Prepare", "Data for DPO and GRPO", method))


def start_members(reader: PageReader, *more: str) -> list[Peer]:
    """Founds the section's run, and starts its server and both peers. In `more`, NAME stands for the member."""
    reader.run("tapestry found", "--inner-lr", 0.003)
    server = reader.start_peer("tapestry bootstrap", "--state", "server", "--json")
    peers = []
    for name in MEMBERS:
        reader.values["INVITATION"] = wait_for_bootstrap(server)["invitations"][name]
        options = [word.replace("NAME", name) for word in more]
        peers.append(reader.start_peer("tapestry join", "--yes", *options))
    return peers


def output_of(peer: Peer) -> str:
    return (peer.state / "trainer/output.log").read_text()


def exported_adapter(reader: PageReader, peers: list[Peer], model: Path, folder: Path, rounds: int = 6) -> PeftModel:
    """Waits for the peers' end, checks that both hold the exported adapter, and loads that through peft."""
    for peer in peers:
        assert peer.end() == 0, peer.stderr + output_of(peer)
        assert f"adapter of round {rounds}," in output_of(peer)
        assert {len(event.trained) for event in peer.events_of(events.RoundCommitted)} == {2}
    reader.run("tapestry export")
    assert_same_weights(folder / ADAPTER_FILE, *(peer.state / "shared-base" / ADAPTER_FILE for peer in peers))
    return PeftModel.from_pretrained(LlamaForCausalLM.from_pretrained(model), folder)


def update_tokens(peers: list[Peer]) -> set[int]:
    return {update.tokens for peer in peers for update in peer.events_of(events.UpdateReady)}


def read_rows(path: str) -> list[dict[str, str]]:
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


@torch.no_grad()
def log_probabilities(model: PeftModel, tokenizer_folder: Path, rows: list[dict[str, str]], column: str) -> Tensor:
    """For each row, the log-probability that the digit in `column` follows the prompt."""
    tokenizer = AutoTokenizer.from_pretrained(tokenizer_folder)
    tokens_BL = torch.tensor([tokenizer.encode(f"{row['prompt']} {row[column]}") for row in rows])
    logits_BV = model(input_ids=tokens_BL[:, :-1]).logits[:, -1]
    return -nn.functional.cross_entropy(logits_BV, tokens_BL[:, -1], reduction="none")


def test_dpo_peers_learn_both_members_preferences(tiny_model: Path) -> None:
    with trl_reader("DPO", tiny_model) as reader:
        peers = start_members(reader)
        model = exported_adapter(reader, peers, tiny_model, Path("dpo-adapter"))
        # Both answers of a pair count, each with its prompt and its end token.
        assert update_tokens(peers) == {ROUND_STEPS * BATCH_SIZE * 2 * (SEQUENCE_TOKENS + 1)}

        def margins(pairs: list[dict[str, str]]) -> Tensor:
            chosen = log_probabilities(model, tiny_model, pairs, "chosen")
            return chosen - log_probabilities(model, tiny_model, pairs, "rejected")

        for name in MEMBERS:
            pairs = read_rows(f"{name}-data/pairs.jsonl")
            with model.disable_adapter():
                before = margins(pairs)
            after = margins(pairs)
            assert after.mean() > before.mean() + 3
            assert (after > 0).float().mean() >= 0.75


def test_grpo_peers_learn_both_members_answers(tiny_model: Path) -> None:
    with trl_reader("GRPO", tiny_model) as reader:
        peers = start_members(reader)
        model = exported_adapter(reader, peers, tiny_model, Path("grpo-adapter"))
        assert update_tokens(peers) == {ROUND_STEPS * BATCH_SIZE * GROUP_SIZE * SEQUENCE_TOKENS}

        for name in MEMBERS:
            problems = read_rows(f"{name}-data/problems.jsonl")
            with model.disable_adapter():
                before = log_probabilities(model, tiny_model, problems, "answer").exp().mean()
            after = log_probabilities(model, tiny_model, problems, "answer").exp().mean()
            assert before < 0.1 and after > 0.25, "the chance of sampling the right answer"


def as_conversations(path: Path) -> None:
    """Rewrites a toy file with lists of messages in place of strings."""
    roles = {"prompt": "user", "chosen": "assistant", "rejected": "assistant"}
    rows = read_rows(str(path))
    for row in rows:
        for column in row.keys() & roles.keys():
            row[column] = [{"role": roles[column], "content": row[column]}]
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))


@LAB
@pytest.mark.parametrize("method", ["DPO", "GRPO"])
def test_peers_with_conversations_resume_with_the_same_reference(method: str, tiny_model: Path) -> None:
    with trl_reader(method, tiny_model) as reader:
        reader.run("python toy_rows.py bo-data")
        for path in Path().glob("*-data/*.jsonl"):
            as_conversations(path)
        first_peers = start_members(reader, "--max-rounds", "4")
        for peer in first_peers:
            assert peer.end() == 0, peer.stderr + output_of(peer)
        peers = []
        for peer in first_peers:
            peers.append(Peer(peer.state, "--max-rounds", 6, command=peer.process.args, subcommand=None))
            reader.callback(peers[-1].kill)
        exported_adapter(reader, peers, tiny_model, Path(f"{method.lower()}-adapter"))

        for peer in peers:
            assert "after 60 steps" in output_of(peer)
            # If trl had copied the resumed adapter as its reference, peft would have saved that copy too.
            saved = peer.state / "shared-base"
            assert list(saved.rglob(ADAPTER_FILE)) == [saved / ADAPTER_FILE]


@LAB
def test_dpo_peers_that_end_by_epochs_hand_over_their_last_steps(tiny_model: Path) -> None:
    with trl_reader("DPO", tiny_model) as reader:
        peers = start_members(reader, "--trainer", "python trl_dpo.py NAME-data/pairs.jsonl")  # three epochs
        exported_adapter(reader, peers, tiny_model, Path("dpo-adapter"), rounds=2)
        for peer in peers:
            assert [update.steps for update in peer.events_of(events.UpdateReady)] == [10, 5]
