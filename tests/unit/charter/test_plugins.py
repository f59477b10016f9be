"""A charter pins its plug-ins, and a machine computes only with installed ones that match those pins."""

import re
from importlib.metadata import EntryPoints
from pathlib import Path

import numpy as np
import pytest
import torch

from peers.founding.options import RunOptions
from swarm.chain.run import Run
from swarm.charter import files, sizes
from swarm.charter.manifest import Charter, PinnedCodec
from swarm.charter.plugins import check_plugins, pin_codec, pin_outer
from swarm.charter.rules import check_charter
from swarm.charter.signing import SignedCharter
from swarm.errors import CharterError, PluginError, ProtocolError, UsageError
from tests.charters import lone_founders_charter, members_charter
from tests.governing import change_charter
from tests.paths import ROOT
from tests.plugins import OuterLion, SignCodec, forget_loaded_plugins, install_plugins

MEMBERS = dict.fromkeys("abc", "DE")


class NewerSign(SignCodec):
    version = "2"


class OtherBitsSign(SignCodec):
    def decode_blocks(self, data_KQ: np.ndarray) -> np.ndarray:
        return super().decode_blocks(data_KQ) * np.float32(1 + 2**-23)


class CoarseSign(SignCodec):
    max_error_share = 0.9


class BoastingSign(SignCodec):
    max_error_share = 0.1


class LengtheningSign(SignCodec):
    def decode_blocks(self, data_KQ: np.ndarray) -> np.ndarray:
        return super().decode_blocks(data_KQ) * np.float32(1.5)


class LongSign(SignCodec):
    block_bytes = 21


class FragileSign(SignCodec):
    def decode_blocks(self, data_KQ: np.ndarray) -> np.ndarray:
        if (data_KQ[:, 3] >= 128).any():
            raise ValueError("negative scale")
        return super().decode_blocks(data_KQ)


class RaisingLion(OuterLion):
    def update(self, base_N: np.ndarray, state_VN: tuple[np.ndarray, ...], mean_N: np.ndarray, step: int) -> None:
        base_N += 1
        raise ValueError("no luck")


class RandomLion(OuterLion):
    def update(self, base_N: np.ndarray, state_VN: tuple[np.ndarray, ...], mean_N: np.ndarray, step: int) -> None:
        base_N += np.float32(np.random.default_rng().random())


class DividingLion(OuterLion):
    def update(self, base_N: np.ndarray, state_VN: tuple[np.ndarray, ...], mean_N: np.ndarray, step: int) -> None:
        base_N -= mean_N / np.abs(mean_N)


def options(**settings: object) -> RunOptions:
    return RunOptions(**{"name": "trial", "config_json": "{}", "codec": "sign", "outer": "lion", **settings})


@pytest.fixture
def charter(tmp_path: Path) -> Charter:
    """The charter of a founder who has both examples, on a machine that has neither."""
    with pytest.MonkeyPatch.context() as patch:
        install_plugins(patch, tmp_path)
        return lone_founders_charter(options(outer_lr=0.5))


def test_the_self_tests_of_the_examples_never_change() -> None:
    """Charters pin these digests, so other inputs would lock all peers out of existing runs."""
    assert pin_codec(SignCodec()).digest == "146e7a56e86aed05bfd1336ddbacb6039158d4c62f866b480e5c93f84f42935d"
    assert pin_outer(OuterLion()).digest == "307bd498b6129dd6bf423ce7100bca34c5ee1a877b9b55f8715eab44b503b5a4"


def test_a_charter_is_readable_and_has_sizes_without_its_plugins(charter: Charter) -> None:
    check_charter(charter)

    assert files.decode_toml(files.encode_toml(SignedCharter(charter=charter))).charter == charter
    assert charter.needs == "0.12"
    assert sizes.part_bytes(charter.reduce) == 20 / 128
    assert Run(charter).state_bytes == 8 * charter.model.parameters


def test_a_charter_without_plugins_does_not_mention_them() -> None:
    charter = lone_founders_charter(options(codec=None, outer="nesterov"))

    assert "plugin" not in files.encode_toml(SignedCharter(charter=charter))


def test_a_missing_plugin_is_named_at_the_start_and_when_it_is_used(
    charter: Charter, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The researcher's tutorial may have installed the examples into this environment.
    monkeypatch.setattr("swarm.charter.plugins.entry_points", lambda group: EntryPoints())
    forget_loaded_plugins()
    message = r"needs the plug-in sign 1 .* not installed"

    with pytest.raises(PluginError, match=message):
        check_plugins(charter)
    with pytest.raises(PluginError, match=message):
        Run(charter).codec.encode(np.ones(8, np.float32))


@pytest.mark.parametrize(
    ("name", "target", "cause"),
    [
        ("sign", f"{__name__}:NewerSign", "version 1 of the plug-in sign, and this machine has 2"),
        ("sign", f"{__name__}:OtherBitsSign", "sign 1 gives other bits"),
        ("sign", f"{__name__}:CoarseSign", "declares other sizes or limits"),
        ("sign", "no_such_module:Sign", "sign cannot be imported .*no_such_module"),
        ("sign", f"{__name__}:OuterLion", "no subclass of swarm.CodecPlugin"),
        ("lion", f"{__name__}:RaisingLion", "lion failed .ValueError: no luck"),
    ],
)
def test_a_plugin_that_differs_from_the_pinned_one_is_refused(
    charter: Charter, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, name: str, target: str, cause: str
) -> None:
    install_plugins(monkeypatch, tmp_path, {name: target})

    with pytest.raises(PluginError, match=cause):
        check_plugins(charter)


@pytest.mark.parametrize(
    ("name", "target", "cause"),
    [
        ("sign", "BoastingSign", "loses 0.59 of a Gaussian vector"),
        ("sign", "LengtheningSign", "more than its max_norm_growth"),
        ("sign", "LongSign", "encode_blocks returned uint8 of shape"),
        ("sign", "FragileSign", "negative scale"),
        ("sign", "CoarseSign", "guards allow 0.7"),
        ("lion", "RandomLion", "other bits at each call"),
        ("lion", "DividingLion", "not finite"),
    ],
)
def test_found_refuses_an_unfit_plugin(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, name: str, target: str, cause: str
) -> None:
    install_plugins(monkeypatch, tmp_path, {name: f"{__name__}:{target}"})

    with pytest.raises((PluginError, CharterError), match=cause):
        lone_founders_charter(options())


def test_secure_sums_take_an_outer_plugin_but_no_codec(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    install_plugins(monkeypatch, tmp_path)

    assert members_charter(options(aggregation="secure_sum", codec=None), MEMBERS).outer.name == "lion"
    with pytest.raises(CharterError, match="does not fit secure sums"):
        members_charter(options(aggregation="secure_sum"), MEMBERS)


def test_a_mistyped_codec_lists_the_installed_ones(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    install_plugins(monkeypatch, tmp_path)

    with pytest.raises(UsageError, match="int3, int2, sign"):
        lone_founders_charter(options(codec="sing"))


@pytest.mark.parametrize(
    "tables",
    [
        {"reduce": {"codec": "int8"}},
        {"reduce": {"plugin": PinnedCodec()}},
        {"reduce": {"block_elements": 64}},
        {"outer": {"vectors": 3}},
        {"outer": {"name": "lion\x1b[2J"}},
    ],
)
def test_malformed_pins_are_refused(charter: Charter, tables: dict[str, dict[str, object]]) -> None:
    with pytest.raises(CharterError, match=r"reduce\.plugin|outer\."):
        check_charter(change_charter(charter, **tables))


def test_an_outer_plugin_steps_at_the_charters_rate(
    charter: Charter, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install_plugins(monkeypatch, tmp_path)
    optimizer = Run(charter).outer_optimizer
    base_N = np.zeros(2, np.float32)

    optimizer.step(base_N, optimizer.zero_state(2), np.array([3, -3], np.float32), 1)

    assert base_N.tolist() == [-0.5, 0.5]


def test_a_failed_step_leaves_the_base_unchanged() -> None:
    base_N = np.zeros(2, np.float32)

    with pytest.raises(PluginError):
        RaisingLion().step(base_N, RaisingLion().zero_state(2), np.ones(2, np.float32), 1)

    assert not base_N.any()


@pytest.mark.parametrize("data", [b"\xff" * 20, bytes(19)], ids=["NaN", "short"])
def test_a_malformed_message_is_the_senders_fault(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        SignCodec().decode(data, 128)


def test_the_tutorials_trial_learns(monkeypatch: pytest.MonkeyPatch) -> None:
    page = (ROOT / "docs/start/researcher.md").read_text(encoding="utf-8")
    (script,) = re.findall(r"```python\n(.*?)```", page, flags=re.DOTALL)
    monkeypatch.syspath_prepend(ROOT / "examples")
    torch.manual_seed(0)
    variables: dict = {}

    exec(script, variables)

    first, *others = variables["models"]
    assert abs(first.weight.mean().item() - 1) < 0.1
    assert all(torch.equal(model.weight, first.weight) for model in others)
