"""The length of a round and the codec that `found` chooses."""

import pytest
from msgspec.structs import replace

from peers.founding import summary
from peers.founding.recipe import Chosen, step_seconds
from peers.founding.settings import with_settings
from swarm.charter.manifest import Charter, Genesis, Reduce
from swarm.charter.rules import check_charter
from tests.unit.charter import samples


def founded(parameters: float, chosen: Chosen = Chosen()) -> Charter:
    draft = samples.charter()
    draft = replace(
        draft,
        run=replace(draft.run, expires=draft.run.created + 90 * 86_400),
        model=replace(draft.model, parameters=int(parameters), config_json="{}"),
        reduce=Reduce(),
        members=draft.members[:1],
        genesis=Genesis(peers=draft.genesis.peers[:1]),
    )
    charter = with_settings(draft, chosen)
    check_charter(charter)
    return charter


@pytest.mark.parametrize(
    ("parameters", "chosen", "seconds", "codec"),
    [
        (1e5, Chosen(), 1, "int8"),
        (1e6, Chosen(), 1.2, "int2"),
        (1e9, Chosen(), 300, "int2"),
        (1e9, Chosen(link_mbit=10), 600, "int2"),
        (1e9, Chosen(link_mbit=100), 290, "int8"),
        (1e9, Chosen(round_seconds=900), 900, "int8"),
        (1e9, Chosen(codec="int8"), 890, "int8"),
    ],
)
def test_a_round_has_time_for_links_and_steps(parameters: float, chosen: Chosen, seconds: float, codec: str) -> None:
    charter = founded(parameters, chosen)
    assert (charter.training.round_seconds, charter.reduce.codec) == (seconds, codec)
    assert seconds > 7 * step_seconds(charter)


def test_a_founder_is_warned_of_small_cards_and_short_rounds() -> None:
    chosen = Chosen(round_seconds=10, tokens=20 * 10**9)
    card, link, step = summary.warnings(founded(1e9, chosen), chosen)
    assert "--gpu-gb 8" in card and "need rounds of 300 s" in link and "lower --batch-size" in step
    chosen = Chosen(gpu_gb=24, tokens=20 * 10**9)
    assert not summary.warnings(founded(1e9, chosen), chosen)
