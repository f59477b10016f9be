"""A loop's local parameters train beside the shared ones, stay out of every update, and outlast the loop.

A fake node plays the run. The model has a `body`, which the run shares, and a `head` with a batch norm. A round has two
steps. Vectors of all shared weights end in `_N`.
"""

import copy
import re
import stat
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from pytest import LogCaptureFixture
from safetensors.torch import load_file
from torch import Tensor, nn

from swarm.charter.manifest import Privacy, SecureSum, Training
from swarm.charter.model import Model
from swarm.corpora import mailbox, model_files
from swarm.diloco import local_keeper
from swarm.diloco.handle import Swarm
from swarm.diloco.layout import Entry, Layout
from swarm.diloco.local_parameters import LocalParameters
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.errors import ModelError, StateError, UsageError
from swarm.node.training.messages import Account, Base
from swarm.sandbox.start import SCRATCH_NAME
from swarm.storage.local_folder import PARAMETERS_NAME, erase_local_parameters, local_folder
from swarm.vector.flatten import elements, schema, schema_digest
from tests.unit.diloco.fake_node import FakeNode, flatten_weights, serve_in_background

ROUND_STEPS = 2
INPUTS = torch.linspace(-1, 1, 32).view(8, 4).sin()
BASE_VALUE = 0.25
"""The value of every weight in the bases that `Site.send_base` sends."""


class Network(nn.Module):
    def __init__(self, labels: int = 2) -> None:
        super().__init__()
        self.body = nn.Linear(4, 4)
        self.head = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, labels))

    def forward(self, inputs: Tensor) -> Tensor:
        return self.head(self.body(inputs).tanh())


BODY = dict(Network().body.named_parameters("body"))
BODY_ELEMENTS = elements(schema(BODY.items()))
WHOLE = dict(Network().named_parameters())


class Site:
    """One start of a loop, with a new random model, in a run that shares tensors like those in `shared`."""

    def __init__(self, state: Path, shared: Mapping[str, Tensor] = BODY, *, labels: int = 2) -> None:
        self.model = Network(labels)
        self._shared = shared
        shared_schema = schema(shared.items())
        self.node = FakeNode(elements(shared_schema))
        self.run: Swarm = self.node.join(Training(inner_steps=ROUND_STEPS), state)
        model_table = Model(parameters=self.node.elements, schema_digest=schema_digest(shared_schema), state_digest="")
        self.change_charter(model=model_table)

    def change_charter(self, **fields: object) -> None:
        self.run.charter = replace(self.run.charter, **fields)

    def name_tensors(self) -> None:
        """Give the run the list of tensors that it has if it was founded from a safetensors file."""
        layout = Layout({name: Entry("float32", tuple(tensor.shape)) for name, tensor in self._shared.items()}, {})
        folder = self.run.state / model_files.FOLDER_NAME
        folder.mkdir()
        for name, data in layout.files().items():
            (folder / name).write_bytes(data)
        mailbox.offer_model_files(self.run.state / SCRATCH_NAME, are_whole=True)
        digest = schema_digest(layout.schema)
        model_table = replace(self.run.charter.model, named_tensors=True, files_digest="0", schema_digest=digest)
        self.change_charter(model=model_table)

    def send_base(self, round_number: int, **fields: object) -> None:
        self.node.store_base(BASE_VALUE)
        self.node.send(Base(round_number, **fields))

    def wrap(self, local: Iterable[str] = ("head",)) -> SwarmOptimizer:
        self.optimizer = self.run.wrap(self.model, torch.optim.AdamW(self.model.parameters(), lr=0.1), local=local)
        return self.optimizer

    def begin(self, local: Iterable[str] = ("head",), round_number: int = 1, **base_fields: object) -> None:
        """Wrap the model, and give it a first base."""
        self.send_base(round_number, **base_fields)
        self.wrap(local)

    def train(self, steps: int) -> None:
        for _ in range(steps):
            (self.model(INPUTS) - 1).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()

    def train_round(self, send_answer: Callable[[], None]) -> dict[str, Tensor]:
        """Train for a round, after which the node calls `send_answer`. Return the head as the steps have left it."""
        heads: list[dict[str, Tensor]] = []

        def answer() -> None:
            heads.append(self.head)
            send_answer()

        self.optimizer.handed_over = answer
        self.train(ROUND_STEPS)
        (head,) = heads
        return head

    def train_last_round(self) -> dict[str, Tensor]:
        return self.train_round(lambda: self.node.stop(BASE_VALUE, self.optimizer.round))

    @property
    def head(self) -> dict[str, Tensor]:
        """A copy of the head's parameters and buffers."""
        return copy.deepcopy(self.model.head.state_dict())

    def assert_head_is(self, expected: Mapping[str, Tensor]) -> None:
        torch.testing.assert_close(self.head, expected, rtol=0, atol=0)


@contextmanager
def start_site(state: Path, shared: Mapping[str, Tensor] = BODY, *, labels: int = 2) -> Generator[Site]:
    """Yield a site. The end of the block is like a crash, in which the loop saves nothing."""
    site = Site(state, shared, labels=labels)
    with closing(site.node):
        try:
            yield site
        finally:
            site.run.__exit__(RuntimeError, RuntimeError(), None)


@pytest.fixture
def site(tmp_path: Path) -> Generator[Site]:
    with start_site(tmp_path) as site:
        yield site


@pytest.fixture
def stored_head(tmp_path: Path) -> dict[str, Tensor]:
    """The head that an earlier loop has left in the state folder `tmp_path`, after round 5."""
    with start_site(tmp_path) as earlier:
        earlier.begin(round_number=5)
        return earlier.train_last_round()


def stored_file(state: Path) -> Path:
    return local_folder(state) / PARAMETERS_NAME


# --- what is shared ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_layout", [False, True])
def test_a_head_of_any_shape_trains_and_is_in_no_update(
    tmp_path: Path, caplog: LogCaptureFixture, has_layout: bool
) -> None:
    with start_site(tmp_path, labels=7) as site:
        if has_layout:
            site.name_tensors()
        initial_head = site.head
        site.begin()
        site.assert_head_is(initial_head)

        trained_head = site.train_last_round()

        site.node.receive_hello()
        assert site.node.received[0].schema_digest == site.run.charter.model.schema_digest
        assert site.node.receive_update().size == BODY_ELEMENTS
        assert not any(trained_head[name].equal(initial_head[name]) for name in trained_head)
        site.assert_head_is(trained_head)
        assert np.all(flatten_weights(site.model.body) == BASE_VALUE)
    assert not caplog.records


@pytest.mark.parametrize(("has_layout", "labels"), [(False, 2), (True, 2), (True, 7)])
def test_a_head_that_other_members_share_is_named_and_sends_zeros(
    tmp_path: Path, caplog: LogCaptureFixture, has_layout: bool, labels: int
) -> None:
    with start_site(tmp_path, WHOLE, labels=labels) as site:
        site.change_charter(aggregation=SecureSum(), training=Training(inner_steps=ROUND_STEPS, waits=False))
        if has_layout:
            site.name_tensors()
        site.begin()
        site.train(ROUND_STEPS)
        site.node.store_base(1.0)  # the others have moved all weights, including their heads
        site.node.send(Base(2, keeps_steps=True))

        trained_head = site.train_round(lambda: None)

        site.node.receive_hello()
        assert site.node.received[0].schema_digest == site.run.charter.model.schema_digest
        update_N = site.node.shared.update_F[:]
        assert update_N[:BODY_ELEMENTS].all()
        assert not update_N[BODY_ELEMENTS:].any()
        assert trained_head["1.weight"].unique().numel() > labels, "no base has overwritten it"
    (warning,) = caplog.messages
    assert "the run shares head.0." in warning
    assert "among fewer members" in warning


def test_a_run_may_share_the_tensors_of_only_some_patterns(site: Site) -> None:
    site.begin(["head", "body.bias"])
    site.train_last_round()

    site.node.receive_hello()
    bias_update, weight_update = np.split(site.node.receive_update(), [4])
    assert not bias_update.any()
    assert weight_update.all()


def test_a_parameter_that_is_tied_to_a_local_one_is_local_and_named(tmp_path: Path, caplog: LogCaptureFixture) -> None:
    with start_site(tmp_path, labels=4) as site:
        site.model.head[1].weight = site.model.body.weight
        site.name_tensors()
        site.begin()
        site.train_last_round()

        assert not site.node.shared.update_F[:][4:].any()
    assert "tied to body.weight" in caplog.text
    assert load_file(stored_file(tmp_path))["body.weight"].equal(site.model.body.weight)


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("head.1", {"head.1.weight", "head.1.bias"}),
        ("*.bias", {"body.bias", "head.0.bias", "head.1.bias"}),
        ("head.?.running_*", {"head.0.running_mean", "head.0.running_var"}),
    ],
)
def test_a_pattern_names_tensors_or_whole_modules_whatever_wraps_them(pattern: str, expected: set[str]) -> None:
    assert set(LocalParameters(nn.DataParallel(Network()), [pattern]).slots()) == expected


@pytest.mark.parametrize("pattern", ["hea", "", "(head["])
def test_a_part_of_a_name_matches_nothing(pattern: str) -> None:
    with pytest.raises(UsageError, match="matches nothing"):
        LocalParameters(nn.DataParallel(Network()), [pattern])


# --- bad input --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("local", "message"),
    [
        (["haed"], "'haed' matches nothing in this model (did you mean 'head'?)"),
        (["head", "\x1b[2Jtail"], r"'\x1b[2Jtail' matches nothing"),
    ],
)
def test_a_pattern_that_matches_nothing_is_refused_before_the_model_is_linked_to_the_run(
    tmp_path: Path, local: list[str], message: str
) -> None:
    with start_site(tmp_path, WHOLE) as site:
        head = site.head

        with pytest.raises(UsageError, match=re.escape(message)):
            site.begin(local)

        site.assert_head_is(head)
        assert site.run.round == 0
    assert not local_folder(tmp_path).exists()


def test_a_trained_parameter_that_neither_the_run_nor_a_pattern_has_stays_local(
    site: Site, caplog: LogCaptureFixture
) -> None:
    site.name_tensors()

    site.begin(["head.1"])
    site.train_last_round()

    assert "trains head.0.weight" in caplog.messages[0]
    assert load_file(stored_file(site.run.state))["head.0.weight"].equal(site.model.head[0].weight)


def test_a_member_without_patterns_is_told_about_them(site: Site) -> None:
    site.name_tensors()

    with pytest.raises(ModelError, match=r"trains head\.0\.weight.*local=\["):
        site.wrap(local=())


@pytest.mark.parametrize("local", [[nn.Identity()], nn.Identity(), None, ["x" * 257], [str(n) for n in range(257)]])
def test_anything_but_a_short_list_of_names_is_refused(site: Site, local: list[str]) -> None:
    with pytest.raises(UsageError, match="`local` takes"):
        site.wrap(local)


def test_a_single_name_is_one_pattern(site: Site, caplog: LogCaptureFixture) -> None:
    site.begin("head")

    assert not caplog.records


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"privacy": Privacy(epsilon=8.0)}, "differential privacy"),
        ({"training": Training(mode="gradient")}, "averages gradients"),
    ],
)
def test_runs_that_cannot_have_local_parameters_refuse_them(site: Site, fields: dict, message: str) -> None:
    site.change_charter(**fields)

    with pytest.raises(UsageError, match=message):
        site.wrap()


# --- restarts ---------------------------------------------------------------------------------------------------------


def test_a_restart_loads_the_head_with_its_buffers(stored_head: dict, site: Site, caplog: LogCaptureFixture) -> None:
    site.begin(round_number=6)

    site.assert_head_is(stored_head)
    assert not caplog.records


def test_only_the_owner_can_read_the_stored_head(stored_head: dict, tmp_path: Path) -> None:
    assert stat.S_IMODE(stored_file(tmp_path).stat().st_mode) == 0o600
    assert stat.S_IMODE(local_folder(tmp_path).stat().st_mode) == 0o700


def test_a_loop_that_starts_after_the_finish_gets_its_head(stored_head: dict, site: Site) -> None:
    site.node.stop(BASE_VALUE, 5)

    assert site.wrap().is_finished
    site.assert_head_is(stored_head)


def test_a_head_that_is_frozen_later_stays_stored(stored_head: dict, site: Site) -> None:
    site.model.head.requires_grad_(requires_grad=False)
    site.begin(round_number=6)
    site.train_last_round()

    assert load_file(stored_file(site.run.state))["head.1.weight"].equal(stored_head["1.weight"])


def test_a_loop_that_ends_by_itself_keeps_and_stores_its_last_steps(site: Site) -> None:
    with serve_in_background(site.node, flatten_weights(site.model.body)), site.run:
        site.wrap()
        site.train(ROUND_STEPS + 1)
        trained_head = site.head

    site.assert_head_is(trained_head)
    assert load_file(stored_file(site.run.state))["head.1.weight"].equal(trained_head["1.weight"])


def test_leaving_undoes_steps_after_the_finish(site: Site) -> None:
    with site.run:
        site.begin()
        final_head = site.train_last_round()
        site.train(1)

    site.assert_head_is(final_head)


def test_saving_takes_a_fiftieth_of_the_time_and_a_crash_loses_only_the_rest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(now_s=0.0)
    replace_file = local_keeper.replace_file

    def replace_in_one_second(*arguments: object, **options: object) -> None:
        clock.now_s += 1
        replace_file(*arguments, **options)

    monkeypatch.setattr(local_keeper, "process_s", lambda: clock.now_s)
    monkeypatch.setattr(local_keeper, "replace_file", replace_in_one_second)
    heads: list[dict[str, Tensor]] = []
    with start_site(tmp_path) as crashing:
        crashing.begin()
        for _ in range(4):  # the first and the third round are saved
            clock.now_s += 30
            heads.append(crashing.train_round(lambda: crashing.send_base(crashing.optimizer.round + 1)))

    with start_site(tmp_path) as restarted:
        restarted.begin(round_number=5)

        restarted.assert_head_is(heads[2])


def test_a_stored_head_of_another_shape_is_named_and_set_aside(
    stored_head: dict, tmp_path: Path, caplog: LogCaptureFixture
) -> None:
    with start_site(tmp_path, labels=3) as site:
        site.begin(round_number=6)

    assert "include head.1.bias, head.1.weight" in caplog.text
    assert site.head["0.running_mean"].equal(stored_head["0.running_mean"])
    assert len(load_file(stored_file(tmp_path))["head.1.bias"]) == 3
    assert load_file(f"{stored_file(tmp_path)}.before-1")["head.1.bias"].equal(stored_head["1.bias"])


def test_a_loop_without_patterns_leaves_the_stored_head_alone(
    stored_head: dict, tmp_path: Path, caplog: LogCaptureFixture
) -> None:
    with start_site(tmp_path, WHOLE) as site:
        site.begin(local=(), round_number=6)
        site.train_last_round()

    assert "stay unused" in caplog.text
    assert load_file(stored_file(tmp_path))["head.1.bias"].equal(stored_head["1.bias"])


@pytest.mark.parametrize("kept_bytes", [0, 100, -1])
def test_a_damaged_file_is_refused_with_a_remedy(stored_head: dict, site: Site, kept_bytes: int) -> None:
    path = stored_file(site.run.state)
    path.write_bytes(path.read_bytes()[:kept_bytes])

    with pytest.raises(StateError, match="or delete it to start them afresh"):
        site.begin()


# --- rollbacks, divergence and withdrawals ----------------------------------------------------------------------------


def test_a_rollback_keeps_the_head_and_resets_its_optimizer(site: Site, caplog: LogCaptureFixture) -> None:
    site.begin(round_number=9)

    trained_head = site.train_round(lambda: site.send_base(4, is_fresh=True))

    site.assert_head_is(trained_head)
    assert not site.optimizer.state
    assert "back at round 3, and the local parameters keep" in caplog.text


def test_a_rollback_while_the_loop_was_off_is_named(stored_head: dict, site: Site, caplog: LogCaptureFixture) -> None:
    site.begin(round_number=2)

    site.assert_head_is(stored_head)
    assert "back at round 1" in caplog.text


@pytest.mark.parametrize(("value", "node_notices"), [(torch.nan, False), (1e20, True)])
def test_a_diverged_head_is_taken_back_and_never_stored(site: Site, value: float, node_notices: bool) -> None:
    site.begin()
    good_head = site.train_round(lambda: site.send_base(2))

    def diverge() -> None:
        site.model.head[1].bias.detach().fill_(value)
        site.send_base(3, is_fresh=node_notices)

    site.train_round(diverge)

    site.assert_head_is(good_head)
    assert not site.optimizer.state
    assert load_file(stored_file(site.run.state))["head.1.bias"].equal(good_head["1.bias"])


def test_a_head_from_before_a_withdrawal_is_erased_instead_of_loaded(
    stored_head: dict, site: Site, caplog: LogCaptureFixture
) -> None:
    new_head = site.head

    site.begin(round_number=6, account=Account(withdrawals=1))

    site.assert_head_is(new_head)
    assert list(local_folder(site.run.state).iterdir()) == []
    assert "data has been withdrawn" in caplog.text


def test_a_head_from_after_a_withdrawal_is_loaded(tmp_path: Path) -> None:
    with start_site(tmp_path) as first:
        first.begin(account=Account(withdrawals=1))
        head = first.train_last_round()

    with start_site(tmp_path) as second:
        second.begin(round_number=2, account=Account(withdrawals=1))

        second.assert_head_is(head)


def test_a_start_without_rounds_does_not_make_the_head_look_withdrawn(tmp_path: Path) -> None:
    with start_site(tmp_path) as first:
        first.begin(account=Account(withdrawals=1))
        first.train_last_round()
    with start_site(tmp_path, labels=3) as stopped:  # the new shape makes it write the file again
        stopped.node.stop(BASE_VALUE, 1)
        stopped.wrap()

    with start_site(tmp_path, labels=3) as restarted:
        restarted.begin(round_number=2, account=Account(withdrawals=1))

        restarted.assert_head_is(stopped.head)


def test_a_running_loop_does_not_bring_back_an_erased_head(site: Site, caplog: LogCaptureFixture) -> None:
    site.begin()
    erase_local_parameters(site.run.state)

    site.train_last_round()

    assert not local_folder(site.run.state).exists()
    assert "were not stored" in caplog.text


def test_erasing_does_not_follow_a_link_that_a_script_has_made(tmp_path: Path) -> None:
    other_file = tmp_path / "elsewhere/file"
    other_file.parent.mkdir()
    other_file.touch()
    local_folder(tmp_path).parent.mkdir()
    local_folder(tmp_path).symlink_to(other_file.parent)

    erase_local_parameters(tmp_path)

    assert other_file.exists()
    assert not local_folder(tmp_path).exists()
