"""How the inner optimizer groups parameters, and that its state survives a restart."""

import copy
import json
from pathlib import Path

import msgspec
import pytest
import torch
from torch import Tensor, nn

from peers.machine.accelerator import Device, States
from peers.models.model import build
from peers.training.inner_optimizer import inner_optimizer
from peers.training.state import inner_state
from peers.training.state.files import STATE_FILE, remove_saved_state
from peers.training.state.inner_state import InnerState, setup_digest
from swarm.charter.manifest import Recipe, Training
from swarm.errors import DeviceError, StateError
from tests.unit.charter.samples import charter
from tests.unit.peers.models.operations import OperationRecorder

CONFIG = {
    "vocab_size": 300,  # enough for states of 8 bits
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
}
PLAIN = Training()
ADAMW = Training(recipe=Recipe(beta2=0.95, decays_vectors=False))
MUON = Training(recipe=Recipe(optimizer="muon", beta2=0.95, decays_vectors=False))


def llama(*, tied: bool = True) -> nn.Module:
    return build(json.dumps({"model_type": "llama", **CONFIG, "tie_word_embeddings": tied}), seed=1)


def names(model: nn.Module, parameters: list[Tensor]) -> set[str]:
    wanted = set(map(id, parameters))
    return {name for name, parameter in model.named_parameters() if id(parameter) in wanted}


def step(model: nn.Module, optimizer: torch.optim.Optimizer, number: int) -> None:
    random = torch.Generator().manual_seed(number)
    for parameter in model.parameters():
        parameter.grad = torch.randn(parameter.shape, generator=random)
    optimizer.step()


def test_charter_without_hyperparameters_has_the_first_releases_optimizer() -> None:
    model = llama()
    inner = inner_optimizer(model, PLAIN)
    old = torch.optim.AdamW(model.parameters(), lr=PLAIN.inner_lr, weight_decay=PLAIN.inner_weight_decay)
    assert type(inner) is torch.optim.AdamW
    assert inner.defaults == old.defaults
    assert [len(group["params"]) for group in inner.param_groups] == [len(list(model.parameters()))]


def test_vectors_are_spared_from_weight_decay() -> None:
    model = llama()
    decayed, spared = inner_optimizer(model, ADAMW).param_groups
    assert (decayed["weight_decay"], spared["weight_decay"]) == (0.1, 0.0)
    assert names(model, spared["params"]) == {name for name, _ in model.named_parameters() if "norm" in name}
    assert decayed["betas"] == (0.9, 0.95)


@pytest.mark.parametrize("tied", [True, False])
def test_muon_gets_the_matrices_between_embeddings_and_head(tied: bool) -> None:
    model = llama(tied=tied)
    matrices, decayed, _ = inner_optimizer(model, MUON).param_groups
    assert "momentum" in matrices
    assert "betas" in decayed
    layers = {name for name, _ in model.named_parameters() if "_proj" in name}
    assert names(model, matrices["params"]) == layers
    assert names(model, decayed["params"]) == {"model.embed_tokens.weight"} | (set() if tied else {"lm_head.weight"})


def test_muon_leaves_out_the_head_of_a_wrapped_model_and_of_a_loops_own() -> None:
    wrapped = nn.DataParallel(llama(tied=False))
    assert all("_proj" in name for name in names(wrapped, inner_optimizer(wrapped, MUON).param_groups[0]["params"]))
    own = nn.Sequential(nn.Embedding(20, 8), nn.Linear(8, 20), nn.Linear(20, 8), nn.Linear(8, 20))
    assert names(own, inner_optimizer(own, MUON).param_groups[0]["params"]) == {"1.weight", "2.weight"}


def test_muons_steps_are_as_long_as_adamws() -> None:
    """One learning rate therefore fits both."""
    moved: list[float] = []
    for training in (ADAMW, MUON):
        model = llama()
        matrix = model.get_parameter("model.layers.0.mlp.up_proj.weight")
        inner = inner_optimizer(model, training)
        for number in range(20):
            before = matrix.detach().clone()
            step(model, inner, number)
        moved.append(float((matrix.detach() - before).square().mean().sqrt()))
    assert 0.5 < moved[1] / moved[0] < 2


def test_muon_multiplies_in_the_fastest_dtype_that_the_device_supports() -> None:
    moved: list[Tensor] = []
    for kind, precisions, dtype in (
        ("cuda", ("fp32", "bf16", "fp16"), torch.bfloat16),
        ("cuda", ("fp32", "fp16"), torch.float16),
        ("cuda", ("fp32",), torch.float32),
        ("cpu", ("fp32", "bf16"), torch.bfloat16),
        ("cpu", ("fp32", "fp16"), torch.float32),
    ):
        model = llama()
        device = Device(kind, "a card", 2**30, precisions)
        matrix = model.get_parameter("model.layers.0.mlp.up_proj.weight")
        before = matrix.detach().clone()
        with OperationRecorder() as seen, torch.autocast("cpu", torch.bfloat16):
            step(model, inner_optimizer(model, MUON, device=device), 1)
        assert seen.product_dtypes == {dtype}
        moved.append(matrix.detach() - before)
    assert all((each - moved[2]).norm() < 0.05 * moved[2].norm() for each in moved)


def test_muon_takes_stacked_experts_only_in_runs_with_timed_rounds() -> None:
    experts = {"num_local_experts": 3, "num_experts_per_tok": 2, "head_dim": 8}
    model = build(json.dumps({"model_type": "gpt_oss", **CONFIG, **experts}), seed=1)

    def of_experts(training: Training) -> set[str]:
        found = names(model, inner_optimizer(model, training).param_groups[0]["params"])
        return {name.rpartition(".")[2] for name in found if "experts" in name}

    assert of_experts(msgspec.structs.replace(MUON, round_seconds=1.0)) == {"gate_up_proj", "down_proj"}
    assert of_experts(MUON) == {"gate_up_proj_bias", "down_proj_bias"}, "as in the releases"


def test_saved_state_of_torchs_muon_is_resumed(tmp_path: Path) -> None:
    """Earlier releases saved such states."""
    old = llama()
    new = llama()
    matrices = inner_optimizer(old, MUON).param_groups[0]["params"]
    released = torch.optim.Muon(matrices, lr=MUON.inner_lr, weight_decay=0.1, adjust_lr_fn="match_rms_adamw")
    for number in range(5):
        step(old, released, number)
    assert not InnerState(tmp_path, old, released, "these").save_if_due(7, 5)
    new.load_state_dict(old.state_dict())
    inner = inner_optimizer(new, MUON)
    assert InnerState(tmp_path, new, inner, "these").start_message == "the inner optimizer resumes from round 7"
    name = "model.layers.0.mlp.up_proj.weight"
    before = old.get_parameter(name).detach().clone()
    step(old, released, 5)
    step(new, inner, 5)
    assert (new.get_parameter(name) - old.get_parameter(name)).norm() < 0.05 * (old.get_parameter(name) - before).norm()


def test_a_loops_own_checkpoint_restores_muon_and_adamw() -> None:
    whole = llama()
    restarted = llama()
    inner = inner_optimizer(whole, MUON)
    again = inner_optimizer(restarted, MUON)
    step(whole, inner, 1)
    restarted.load_state_dict(whole.state_dict())
    again.load_state_dict(copy.deepcopy(inner.state_dict()))
    for model, optimizer in ((whole, inner), (restarted, again)):
        for group in optimizer.param_groups:
            group["lr"] = 0.01
        step(model, optimizer, 2)
    assert all(map(torch.equal, whole.parameters(), restarted.parameters()))


def test_embeddings_keep_states_of_32_bits() -> None:
    model = llama(tied=False)
    inner = inner_optimizer(model, ADAMW, "8bit")
    step(model, inner, 1)
    assert inner.state[model.get_parameter("model.embed_tokens.weight")]["state2"].dtype == torch.float32
    assert inner.state[model.get_parameter("lm_head.weight")]["state2"].dtype == torch.uint8


def test_8_bit_embedding_state_from_an_earlier_release_is_resumed(tmp_path: Path) -> None:
    from bitsandbytes.optim.adamw import AdamW8bit

    old = llama()
    new = llama()
    released = AdamW8bit(old.parameters(), lr=PLAIN.inner_lr, weight_decay=PLAIN.inner_weight_decay)
    step(old, released, 1)
    assert released.state[old.get_parameter("model.embed_tokens.weight")]["state2"].dtype == torch.uint8
    assert not InnerState(tmp_path, old, released, "these").save_if_due(7, 1)
    new.load_state_dict(old.state_dict())
    inner = inner_optimizer(new, PLAIN, "8bit")
    assert InnerState(tmp_path, new, inner, "these").start_message == "the inner optimizer resumes from round 7"
    step(old, released, 2)
    step(new, inner, 2)
    assert all(map(torch.equal, old.parameters(), new.parameters()))


@pytest.mark.parametrize(
    ("training", "states"), [(PLAIN, "full"), (ADAMW, "full"), (MUON, "full"), (PLAIN, "8bit"), (MUON, "8bit")]
)
def test_restart_resumes_the_optimizer_state_exactly(training: Training, states: States, tmp_path: Path) -> None:
    whole = llama()
    inner = inner_optimizer(whole, training, states)
    kept = InnerState(tmp_path, whole, inner, "these")
    assert not kept.start_message
    for number in range(3):
        step(whole, inner, number)
    assert not kept.save_if_due(7, 3)
    restarted = llama()
    restarted.load_state_dict(whole.state_dict())
    again = inner_optimizer(restarted, training, states)
    assert InnerState(tmp_path, restarted, again, "these").start_message == "the inner optimizer resumes from round 7"
    for number in range(3, 6):
        step(whole, inner, number)
        step(restarted, again, number)
    for one, other in zip(whole.parameters(), restarted.parameters(), strict=True):
        assert torch.equal(one, other)


def test_mismatched_or_damaged_state_is_dropped_and_reported(tmp_path: Path) -> None:
    model = llama()
    path = tmp_path / STATE_FILE

    def left() -> None:
        inner = inner_optimizer(model, ADAMW)
        step(model, inner, 1)
        assert not InnerState(tmp_path, model, inner, "these").save_if_due(1, 1)

    def found(made: str = "these") -> str:
        inner = inner_optimizer(model, ADAMW)
        begins = InnerState(tmp_path, model, inner, made).start_message
        assert not inner.state
        assert not path.exists()
        return begins

    left()
    assert "another model, other hyperparameters or other data" in found("others")
    left()
    path.write_bytes(path.read_bytes()[:-100])
    assert "is damaged" in found()
    path.write_bytes(b"\x80\x04pickled")
    assert "is damaged" in found()
    left()
    data = bytearray(path.read_bytes())
    data[-4:] = b"\xff\xff\xff\x7f"
    path.write_bytes(data)
    assert "a NaN or an infinity" in found()
    left()
    remove_saved_state(tmp_path)
    assert not found()


def test_saved_state_is_tied_to_its_model_hyperparameters_and_data() -> None:
    run = charter()
    known = setup_digest(run, [b"a", b"b"], "full")
    assert known == setup_digest(run, [b"b", b"a"], "full")
    others = {setup_digest(run, [b"a"], "full"), setup_digest(run, [b"a", b"b"], "8bit")}
    assert known not in others
    assert len(others) == 2


def test_saving_takes_at_most_a_fiftieth_of_the_time_and_a_full_disk_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = 100.0
    written = 0

    def replace_file(path: Path, parts: object, *, mode: int) -> None:
        nonlocal now_s, written
        now_s = now_s + 3.0
        written = written + 1
        if written == 2:
            raise StateError("No space left on device")

    monkeypatch.setattr(inner_state, "process_s", lambda: now_s)
    monkeypatch.setattr("peers.training.state.whole.process_s", lambda: now_s)
    monkeypatch.setattr(inner_state, "replace_file", replace_file)
    model = llama()
    inner = inner_optimizer(model, ADAMW)
    step(model, inner, 1)
    kept = InnerState(tmp_path, model, inner, "these")
    assert not kept.save_if_due(1, 1)
    assert not kept.save_if_due(2, 1)
    assert written == 1
    now_s += 149.0
    kept.save_if_due(3, 1)
    assert written == 1
    now_s += 2.0
    assert "No space left" in kept.save_if_due(4, 1)
    assert written == 2
    now_s += 500.0
    assert not kept.save_if_due(5, 1) and written == 2, "a trainer may not complain all the time"


def test_large_state_is_saved_at_intervals_across_restarts_and_at_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = 0.0
    path = tmp_path / STATE_FILE
    monkeypatch.setattr(inner_state, "process_s", lambda: now_s)
    monkeypatch.setattr("peers.training.state.whole.process_s", lambda: now_s)
    model = llama()
    inner = inner_optimizer(model, ADAMW)
    step(model, inner, 1)

    def saves_at(kept: InnerState, at_s: float, *, is_last: bool = False) -> bool:
        nonlocal now_s
        now_s = at_s
        before = path.exists() and path.read_bytes()
        assert not kept.save_if_due(int(at_s), 1, is_last=is_last)
        return (path.exists() and path.read_bytes()) != before

    kept = InnerState(tmp_path, model, inner, "these", pause_s=1000.0)
    assert [at_s for at_s in range(0, 2500, 50) if saves_at(kept, at_s)] == [100, 1100, 2100]
    assert saves_at(kept, 2500, is_last=True)
    restarted = InnerState(tmp_path, model, inner, "these", pause_s=1000.0)
    assert not saves_at(restarted, 3400)
    assert saves_at(restarted, 3500)
    assert not saves_at(InnerState(tmp_path, model, inner, "these"), 4000, is_last=True), "runs without a clock"


def test_unsupported_8_bit_state_is_refused_with_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    from bitsandbytes.optim import adamw

    def refuse(*_: object, **__: object) -> None:
        raise RuntimeError("no kernel for this device\nand more")

    monkeypatch.setattr(adamw, "AdamW8bit", refuse)
    with pytest.raises(DeviceError, match=r"--inner-state 8bit does not work .*\(no kernel for this device\)"):
        inner_optimizer(llama(), ADAMW, "8bit")


def test_muon_tolerates_an_empty_matrix() -> None:
    """A mixture of experts without a shared expert has such matrices."""
    model = nn.ParameterDict({"empty": nn.Parameter(torch.zeros(0, 4)), "full": nn.Parameter(torch.ones(4, 4))})
    optimizer = inner_optimizer(model, MUON)
    for parameter in model.values():
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    assert (model["full"] < 1).all()
