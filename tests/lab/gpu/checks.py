"""The checks of `make gpu`. Each prints its figures as one line of JSON, and raises or reports `passed: false`.

python -m tests.lab.gpu.checks NAME DEVICE
"""

import dataclasses
import json
import sys
import tempfile
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args

import msgspec
import torch
from msgspec.structs import replace

from peers.machine.accelerator import Device, MemoryMode
from peers.machine.device import DTYPES, peak_bytes, probe, release_memory, wait_for
from peers.machine.discovery import LIMIT_S, find
from peers.machine.nvml import Nvml
from swarm.charter.manifest import Training
from swarm.clock import process_s
from swarm.errors import DeviceError
from tests.lab.gpu.models import config_of
from tests.simulated_device import KIND

ON_CPU = (1, 3)
ON_ACCELERATOR = (125, 1000)
"""Million parameters in the layers of models. The embedding of a real vocabulary comes on top."""
_MAX_SHARED_MILLIONS = 30
"""Keeps two peers and their server within the memory and the two cores of a free notebook."""
_SLOW = ("cpu", KIND)
"""Kinds of device that get tiny sizes."""
_BYTES_A_PARAMETER = 22
"""Needed by a training step, with the embedding and activations. Sizes that cannot fit are left out."""
_LOSS_GAP = 0.01
"""How far a memory mode's losses may be from float32's, as a share of them."""
_INSIDE = """
import json, sys, torch
kind = sys.argv[1]
ones = torch.ones(64, 64, device=kind)
assert float((ones @ ones).sum()) == 64.0**3
print(json.dumps({"computes_on": ones.device.type}), flush=True)
"""


def device(target: Device) -> dict[str, Any]:
    """The device, and whether it computes at all."""
    ones = torch.ones(64, 64, device=target.kind)
    assert float((ones @ ones).sum()) == 64.0**3
    return {
        "kind": target.kind,
        "name": target.name,
        "memory_bytes": target.memory_bytes,
        "driver": _driver(),
        "torch": torch.__version__,
        "built_for": torch.version.cuda or torch.version.hip or "cpu",
        "precision": target.precision,
    }


def sandbox(target: Device) -> dict[str, Any]:
    """Whether the device computes in the sandbox that a peer chooses for open text."""
    from peers.machine.sandbox_level import AllowedLevels, choose_level
    from peers.machine.sandboxed import run_inside

    chosen = choose_level(target, 1, AllowedLevels(is_open=True), ())
    command = (sys.executable, "-P", "-c", _INSIDE, target.kind)
    result = run_inside(command, LIMIT_S, highest=chosen.requested_level, has_driver=chosen.has_driver)
    assert result.code == 0, result.errors[-500:]
    return json.loads(result.output.splitlines()[-1]) | {"isolation": result.isolation}


def precisions(target: Device) -> dict[str, Any]:
    """Speed and error of a product of matrices, in each precision that the device has units for."""
    size = _product_size(target)
    a, b = (torch.randn(size, size, generator=torch.Generator().manual_seed(seed)) for seed in (0, 1))
    exact = a @ b
    results: dict[str, Any] = {}
    for name in target.precisions:
        x, y = (matrix.to(target.kind, DTYPES[name]) for matrix in (a, b))
        product = x @ y
        error = float((product.float().cpu() - exact).norm() / exact.norm())
        assert error < 0.02, (name, error)
        results[name] = {"tflops": round(_product_tflops(x, y, target), 3), "error": error}
    return {"precisions": results}


def uncompiled_steps(target: Device) -> dict[str, Any]:
    """The built-in trainer's own step, on packed documents of a real vocabulary. It needs no minutes to compile."""
    return _measure_steps(target, _sizes(target)[:1], compiles=False)


def steps(target: Device) -> dict[str, Any]:
    """The same step as a peer runs it, which is compiled on an accelerator."""
    return _measure_steps(target, _sizes(target)[:1], compiles=target.kind != "cpu")


def large_steps(target: Device) -> dict[str, Any]:
    """A peer's step for the larger models that fit."""
    return _measure_steps(target, _sizes(target)[1:], compiles=target.kind != "cpu")


def _measure_steps(target: Device, sizes: list[int], *, compiles: bool) -> dict[str, Any]:
    from benchmarks.device.measure import measure
    from tests.lab.gpu.predicted import compiled_tokens_per_s

    training = _training(target)
    length = training.sequence_length
    matrix = torch.randn(_product_size(target), _product_size(target)).to(target.kind, DTYPES[target.precision])
    product_tflops = _product_tflops(matrix, matrix, target)
    del matrix

    results: list[dict[str, Any]] = []
    for millions in sizes:
        model = _model(millions, target, length)
        best = measure(model, target, target.precision, training, compiles=compiles)
        assert best.micro_batch > 0, f"no step of {millions} M parameters fits"
        assert best.tokens_per_s > 0, f"no step of {millions} M parameters fits"
        parameters = sum(parameter.numel() for parameter in model.parameters())
        config = model.config
        operations_per_token = 6 * (parameters + config.num_hidden_layers * config.hidden_size * length)
        predicted = compiled_tokens_per_s(operations_per_token, product_tflops)
        figures = {"parameters": parameters, "sequence_length": length, "predicted_tokens_per_s": round(predicted)}
        results.append(figures | msgspec.to_builtins(best))
        del model
        release_memory()
    return {"steps": results}


def memory(target: Device) -> dict[str, Any]:
    """The peak of the step that needs least, and of scoring after it, beside the prediction. A CPU counts no peak."""
    from benchmarks.device.stepping import BOUNDARY, random_documents, reset_peak
    from peers.machine.needs import needs_of
    from peers.machine.trainer_memory import DRIVER_BYTES, TrainerSetup
    from peers.training.held_out import HeldOutText
    from peers.training.step import InnerStep, StepOptions
    from tests.lab.sizes.rows import ROWS, TOLERANCE

    training = _training(target)
    model = _model(_sizes(target)[-1], target, training.sequence_length)
    parameters = sum(parameter.numel() for parameter in model.parameters())
    charter = ROWS[0].charter
    described = replace(charter.model, parameters=parameters, config_json=json.dumps(model.config.to_dict()))
    needs = needs_of(replace(charter, model=described, training=training), TrainerSetup(on_accelerator=True))
    predicted = needs.accelerator_bytes - DRIVER_BYTES
    # The trainer chooses its loss by the card, and the prediction is for a card that is just large enough.
    card = dataclasses.replace(target, memory_bytes=min(target.memory_bytes, predicted))
    step = InnerStep(model, training, card, StepOptions(boundary=BOUNDARY))
    step.accumulator.setting = (1, True)
    tokens_BL = random_documents(model, 2, training.sequence_length)
    reset_peak(target)
    assert step(tokens_BL).isfinite()
    assert HeldOutText(tokens_BL.numpy(), step).nats_of(model) is not None
    peak = peak_bytes(target)
    figures = {"parameters": parameters, "peak_bytes": peak, "predicted_bytes": predicted}
    if peak is not None and peak >= (1 + TOLERANCE) * predicted:
        return figures | {"passed": False, "cause": "the step takes more of the device than predicted"}
    return figures


def link(target: Device) -> dict[str, Any]:
    """The speed of copies between host and device, with and without pinned memory."""
    from benchmarks.device.stepping import measure_link

    return msgspec.to_builtins(measure_link(target))


def rungs(target: Device) -> dict[str, Any]:
    """Run every memory mode with AdamW and Muon, on the same weights and tokens. The last job has no pinned memory."""
    from benchmarks.device.measure import with_each_optimizer
    from benchmarks.device.memory_modes import Job, add_loss_gaps, measure_in_subprocess
    from tests.lab.sizes.rows import TOLERANCE

    training = _training(target)
    config_json = json.dumps(_config(_sizes(target)[0], training.sequence_length))
    jobs = [
        Job(kind=target.kind, config_json=config_json, training=variant, memory_mode=memory_mode)
        for variant in with_each_optimizer(training)
        for memory_mode in get_args(MemoryMode)
    ]
    jobs.append(replace(jobs[2], refuses_pinning=True))
    results = add_loss_gaps([measure_in_subprocess(job, lambda line: None) for job in jobs])
    faults: list[str] = []
    for job, facts in zip(jobs, results, strict=True):
        name = f"{facts.memory_mode} with {facts.optimizer}"
        if facts.cause:
            faults.append(f"{name}: {facts.cause}")
            continue
        if not (facts.losses[-1] < facts.losses[0] and (facts.loss_gap or 0.0) < _LOSS_GAP):
            faults.append(f"{name}: its losses do not fall like float32's")
        # The float32 mode spends a larger card's memory on whole logits, so `memory` checks that mode.
        if facts.memory_mode != "float32" and (facts.least_bytes or 0) > (1 + TOLERANCE) * facts.predicted_bytes:
            faults.append(f"{name}: its smallest step takes more of the device than predicted")
        if job.refuses_pinning and target.kind != "cpu" and not facts.pinning_refusal:
            faults.append(f"{name}: it does not say that pinned memory was refused")
    return {"rungs": msgspec.to_builtins(results)} | ({"passed": False, "cause": "; ".join(faults)} if faults else {})


def adapter(target: Device) -> dict[str, Any]:
    """An adapter's step on frozen weights in bf16 and in NF4: its loss, and its peak beside the prediction."""
    from benchmarks.device.stepping import BOUNDARY, random_documents, reset_peak
    from peers.models.lora.frozen import map_adapted
    from peers.training.frozen_weights import FrozenWeights
    from peers.training.step import InnerStep, StepOptions
    from tests.lab.adapter_memory.cases import SMALL, Case
    from tests.lab.adapter_memory.real import write_checkpoint
    from tests.lab.sizes.rows import LENGTH, TOLERANCE

    is_slow = target.kind in _SLOW
    row, length = (dataclasses.replace(SMALL, layers=1, vocabulary_size=512), 32) if is_slow else (SMALL, LENGTH)
    results: dict[str, Any] = {"parameters": row.parameters}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:  # Windows keeps a file that is mapped.
        checkpoint = Path(folder, "model")
        write_checkpoint(row, checkpoint, torch.bfloat16)
        for form in ("bf16", "nf4"):
            case = Case(row, form, "bf16" if "bf16" in target.precisions else "fp32", length)
            model = map_adapted(checkpoint, case.charter.model.adapter)
            options = StepOptions(boundary=BOUNDARY, frozen=FrozenWeights(model, case.holding, target))
            reset_peak(target)
            step = InnerStep(model, case.charter.training, target, options)
            step.accumulator.setting = (1, True)
            loss = float(step(random_documents(model, 2, length)))
            peak = peak_bytes(target)
            results[form] = {"loss": loss, "peak_bytes": peak, "predicted_bytes": case.tensor_bytes}
            assert step.updater.pop_step_outcomes() == [True], results
            assert is_slow or peak is None or peak < (1 + TOLERANCE) * case.tensor_bytes, results
            del model, options, step
            release_memory()
    assert abs(results["nf4"]["loss"] / results["bf16"]["loss"] - 1) < 0.02, results
    return results


def hand_over(target: Device) -> dict[str, Any]:
    """Gives an update to the node, and takes a base back."""
    import numpy as np

    from swarm.diloco.inner_steps import InnerSteps
    from swarm.vector.flatten import elements, gather, named_parameters, schema, tensor_spans

    model = _model(_sizes(target)[0], target, 64)
    named = named_parameters(model)
    base_N, update_N = (np.zeros(elements(schema(named.items())), np.float32) for _ in range(2))
    gather(named, base_N)
    steps = InnerSteps(tensor_spans(named), base_N)
    steps.begin(base_N)
    update_s = _seconds(lambda: steps.take_update(0, update_N, keeps_training=False), target)
    assert not update_N.any(), "weights came back changed"
    base_s = _seconds(lambda: steps.begin(base_N), target)
    return {
        "parameters": base_N.size,
        "update_s": round(update_s, 4),
        "base_s": round(base_s, 4),
        "update_gb_s": round(base_N.nbytes / update_s / 1e9, 2),
        "base_gb_s": round(base_N.nbytes / base_s / 1e9, 2),
    }


def out_of_memory(target: Device) -> dict[str, Any]:
    """A batch that does not fit is cut until it does, and the step is made."""
    from benchmarks.device.stepping import BOUNDARY, random_documents
    from peers.training.step import InnerStep, StepOptions

    model = _model(_sizes(target)[0], target, 64)
    batch_size = 8
    tried: list[int] = []

    def take_too_much(_: object, inputs: tuple[torch.Tensor, ...]) -> None:
        tried.append(len(inputs[0]))
        if tried[-1] > 2:  # asks the device's own allocator for more than there is
            torch.empty(4 * target.memory_bytes, dtype=torch.uint8, device=target.kind)

    training = replace(_training(target), batch_size=batch_size, sequence_length=32)
    step = InnerStep(model, training, target, StepOptions(boundary=BOUNDARY))
    model.get_input_embeddings().register_forward_pre_hook(take_too_much)
    step(random_documents(model, batch_size, training.sequence_length))
    micro_batch = step.accumulator.micro_batch
    assert (micro_batch, max(tried), step.updater.pop_step_outcomes()) == (2, batch_size, [True]), (micro_batch, tried)
    return {"asked_for": batch_size, "micro_batch": micro_batch}


def eval_and_sample(target: Device) -> dict[str, Any]:
    """`tapestry eval` and `tapestry sample` choose the device by themselves, and its loss is that of the CPU."""
    from typer.testing import CliRunner

    from peers.cli.app import app
    from peers.models.model import build
    from peers.models.reading import write_tokenizer

    def run(*arguments: object) -> dict[str, Any]:
        result = CliRunner().invoke(app, [*map(str, arguments), "--json"], catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    # Larger weights than usual make the loss depend on the computation, instead of being that of a uniform guess.
    config = config_of(_sizes(target)[0]) | {"initializer_range": 0.05, "vocab_size": 320}
    choice = "cpu" if target.kind == "cpu" else "auto"
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        model = Path(folder, "model")
        build(json.dumps(config)).save_pretrained(model)
        write_tokenizer(model, 64)
        text = Path(folder, "text.txt")
        text.write_text(4 * "The river runs through the town, and the town lives by the river. ", encoding="utf-8")

        on_cpu = run("eval", model, "--text", text, "--device", "cpu")
        scored = run("eval", model, "--text", text, "--device", choice)
        written = run("sample", model, "The river", "--plain", "--temperature=1", "--max-tokens=4", "--device", choice)
    assert scored["device"] == written["device"] == target.kind, (scored, written)
    assert written["tokens"], written
    assert abs(scored["loss"] / on_cpu["loss"] - 1) < _LOSS_GAP, (scored, on_cpu)
    return {key: scored[key] for key in ("device", "precision", "loss")} | {"cpu_loss": on_cpu["loss"]}


def rounds(target: Device) -> dict[str, Any]:
    """Two peers with the built-in trainer share all devices. With several, one has replicas and one FSDP."""
    from swarm import events
    from tests.lab.gpu.large_run import LargeRun
    from tests.processes.commands import digests_by_round

    names = ("ada", "bo")
    last = 3
    with tempfile.TemporaryDirectory() as folder:
        count = 1 if target.kind == "cpu" else torch.accelerator.device_count()
        millions = min(_sizes(target)[0], _MAX_SHARED_MILLIONS)
        run = LargeRun(Path(folder), names, millions=millions, more=("--batch-size", str(2 * count)))
        join = run.start_bootstrap()
        argv = ("--max-rounds", last, "--device", "cpu" if target.kind == "cpu" else "auto", "--split")
        peers = [run.start(name, join, *argv, split) for name, split in zip(names, ("whole", "parts"), strict=True)]
        try:
            for peer in peers:
                assert peer.end(limit_s=240) == 0, peer.stderr[-1000:]
        finally:
            for peer in peers:
                peer.kill()
            run.end()
        assert all(len(round_digests) == 1 for round_digests in digests_by_round(*peers).values())
        devices = {event.device for peer in peers for event in peer.events_of(events.TrainerSetUp)}
        assert devices == {target.kind}, devices
        seconds = [event.seconds for event in peers[0].events_of(events.RoundCommitted)]
        assert len(seconds) == last
    return {"rounds": last, "ranks": count, "round_s": [round(duration_s, 2) for duration_s in seconds]}


@dataclass(frozen=True)
class Check:
    """One check of `make gpu`. Its function's name is its key in the report, where "rungs" are memory modes."""

    look: Callable[[Device], dict[str, Any]]
    limit_s: float
    is_needed: bool = False
    """Whether the other checks are pointless without this one."""
    runs_on_windows: bool = True

    @property
    def name(self) -> str:
        return self.look.__name__


CHECKS = (
    Check(device, 120, is_needed=True),
    Check(precisions, 45),
    Check(uncompiled_steps, 60),
    Check(memory, 90),
    Check(sandbox, 45),
    Check(rounds, 240, runs_on_windows=False),  # It needs a bootstrap node.
    Check(steps, 240),
    Check(out_of_memory, 60),
    Check(adapter, 90),
    Check(hand_over, 60),
    Check(eval_and_sample, 60),
    Check(link, 30),
    Check(rungs, 240),
    Check(large_steps, 300),
)
"""The most informative come first. The limits of those up to `rounds` add up to no more than ten minutes."""


def _sizes(target: Device) -> list[int]:
    """Return the sizes of the models that fit this device, in millions of parameters."""
    if target.kind in _SLOW:
        return list(ON_CPU)
    return [size for size in ON_ACCELERATOR if _BYTES_A_PARAMETER * size * 1e6 < target.memory_bytes]


def _training(target: Device) -> Training:
    from benchmarks.device.measure import sample_model

    training = sample_model(target).training
    return replace(training, batch_size=2, sequence_length=32) if target.kind in _SLOW else training


def _config(millions: int, length: int) -> dict[str, object]:
    from benchmarks.device.measure import VOCABULARY_SIZE

    config = config_of(millions) | {"max_position_embeddings": length, "vocab_size": VOCABULARY_SIZE}
    return config | {"num_key_value_heads": 2}  # grouped queries, which need a kernel of their own on older cards


def _model(millions: int, target: Device, length: int) -> Any:
    from peers.models.model import build

    model: Any = build(json.dumps(_config(millions, length)))
    return model.to(target.kind).train()


def _product_size(target: Device) -> int:
    return 256 if target.kind in _SLOW else 4096


def _product_tflops(left: torch.Tensor, right: torch.Tensor, target: Device) -> float:
    """Return the speed of multiplying two square matrices."""
    return 2 * len(left) ** 3 / _seconds(lambda: left @ right, target) / 1e12


def _seconds(work: Callable[[], object], target: Device) -> float:
    """The median of five runs, after one that warms up."""
    taken: list[float] = []
    for _ in range(6):
        wait_for(target)
        began_s = process_s()
        work()
        wait_for(target)
        taken.append(process_s() - began_s)
    return sorted(taken[1:])[2]


def _driver() -> str:
    """The version of AMD's or NVIDIA's driver; empty for others."""
    amd_version = Path("/sys/module/amdgpu/version")
    with closing(Nvml()) as nvml:
        nvidia_version = nvml.cards().version
    if not nvidia_version and amd_version.exists():
        return amd_version.read_text().strip()
    return nvidia_version


def main() -> None:
    name = sys.argv[1]
    choice = sys.argv[2]
    try:
        target = find(choice) if name == CHECKS[0].name else probe(choice)  # the first one says why none starts
    except DeviceError as error:
        sys.exit(str(error))
    if target.kind == "cpu" and choice != "cpu":
        sys.exit(
            "this machine shows no accelerator: install its driver, and torch's build for it (see the manual), or say "
            "--device cpu to try the list with tiny sizes"
        )
    print(json.dumps(next(check for check in CHECKS if check.name == name).look(target)), flush=True)


if __name__ == "__main__":
    main()
