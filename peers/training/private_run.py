"""Sets up training under differential privacy, on one device."""

from peers.data.handover import ReadSoFar, tell_owner
from peers.data.shards.encoding import InWords
from peers.machine.device import NoMemoryError
from peers.machine.device_memory import keep_within_free
from peers.privacy.account import ACCOUNT, Account
from peers.privacy.reading import RecordReader
from peers.training.accumulation import computes_activations_twice
from peers.training.attempts import require
from peers.training.inner_optimizer import States, inner_optimizer
from peers.training.private_loop import PrivateSteps, private_recipe, train_privately
from peers.training.run import Run
from peers.training.state.files import forget
from peers.training.updating import Updater
from peers.training.waiting import Waiting
from swarm.node.training.messages import Busy
from swarm.sovereignty.policy import DpRules
from swarm.sovereignty.privacy import budget_of
from swarm.vector.grid import Readable


def train_on_records(run: Run, rules: DpRules, inner_state: States) -> Readable:
    """Trains until the node stops, and returns the Shared Base. Raises PolicyError if the unit does not fit."""
    model, frozen, device, ranks = run.model, run.frozen, run.device, run.ranks
    run.end.send(Busy("the trainer reads your records"))
    reader = _reader(run)
    records = reader.read(run.given.trained, rules.unit)
    forget(run.scratch)  # states of plain training may hold records that are private now
    training, told = private_recipe(run.charter.training, rules.batch_size)
    precision = "fp32" if frozen is None else frozen.precision

    def place() -> None:
        require("the model", lambda: model.to(device.kind), device, ranks) if frozen is None else frozen.place()

    def rehearse() -> None:
        place()
        try:
            updater.make_states()
            steps.rehearse()
        except NoMemoryError:
            # Only made-up tokens may decide the form: it changes the gradients of all records.
            if frozen is None or not frozen.step_down():
                raise
        else:
            return
        rehearse()

    keep_within_free(device)
    run.when_it_fits(place)
    if frozen is not None and frozen.computes_twice:
        computes_activations_twice(model)
    inner = inner_optimizer(model.train(), training, inner_state)
    updater = Updater(model, inner, training, device)
    budget, account = budget_of(rules, run.charter.privacy.delta), Account(run.scratch / ACCOUNT)
    steps = PrivateSteps(model, records, training, budget, account, device, in_bf16=precision == "bf16")
    plan = (
        f"differential privacy: a step draws about {steps.drawn:,.0f} of {len(records):,} "
        f"{rules.unit}s, and epsilon {rules.epsilon:g} allows {steps.steps_left:,} more steps"
    )
    tell_owner(run.scratch, [*reader.remarks.nameless_lines, *reader.tally.nameless_lines, plan])
    run.when_it_fits(rehearse)
    run.tell_set_up(precision, 1, told + (", and activations are computed twice" if steps.computes_twice else ""))
    optimizer = run.join(inner, run.charter.training)
    train_privately(optimizer, steps, updater, Waiting(device, ranks, run.warn_of_wait), run.charter.training)
    return optimizer.stored_base_N


def _reader(run: Run) -> RecordReader:
    encoding = run.reading.encoding
    return RecordReader(
        sequence_length=run.charter.training.sequence_length,
        tokenizer=run.reading.folder,
        words=encoding if isinstance(encoding, InWords) else None,
        scratch=run.scratch,
        progress=ReadSoFar(run.scratch).tell,
    )
