"""Joining a run through several addresses: one that answers suffices, and dead ones cost half a second."""

import asyncio
from collections.abc import Sequence

import pytest
from multiaddr import Multiaddr

from benchmarks.memory_network import run_virtual
from swarm.errors import NetworkError
from swarm.net.transport import StreamLostError
from swarm.node.discovery.entry import MAX_REMEMBERED_DIALLED, REACH_LIMIT_S, enter, select_batch
from tests.simulation import peer_identity


def address(number: int) -> Multiaddr:
    return Multiaddr(f"/ip4/127.0.0.1/tcp/{4000 + number}/p2p/{peer_identity(number).peer_id}")


class Dialler:
    """Some addresses answer after a while, some refuse, the rest are silent for ever."""

    proxy_says = ""

    def __init__(self, answers_s: dict[int, float], refusing: Sequence[int] = ()) -> None:
        self._answers_s = {str(address(number)): seconds for number, seconds in answers_s.items()}
        self._refusing = {str(address(number)) for number in refusing}
        self.dialled: list[str] = []

    def obstacle(self, addresses: Sequence[Multiaddr]) -> str:
        return self.proxy_says

    async def connect(self, addresses: Sequence[Multiaddr]) -> None:
        self.dialled += map(str, addresses)
        for one in map(str, addresses):
            if one in self._answers_s:
                await asyncio.sleep(self._answers_s[one])
                return
        if all(str(one) in self._refusing for one in addresses):
            raise StreamLostError("refused")
        await asyncio.sleep(1e6)


def entered(dialler: Dialler, typed: Sequence[int], met: Sequence[int] = ()) -> tuple[list[Multiaddr], str, float]:
    async def main() -> tuple[list[Multiaddr], str, float]:
        began_s = asyncio.get_running_loop().time()
        remembered = {peer_identity(number).peer_id: [address(number)] for number in met}
        reached, message = await enter(dialler, [address(number) for number in typed], remembered)
        return reached, message, asyncio.get_running_loop().time() - began_s

    return run_virtual(main())


def test_one_live_address_among_several_suffices_within_a_second() -> None:
    reached, message, seconds = entered(Dialler({2: 0.3}), [0, 1, 2])
    assert (reached, message) == ([address(2)], "")
    assert seconds < 1.0


def test_known_peers_come_first_and_then_given_addresses_in_order() -> None:
    reached, message, _ = entered(Dialler({0: 0.3, 1: 0.1, 5: 0.2}), [0, 1], [5])
    assert (reached, message) == ([address(5), address(0), address(1)], "")


def test_known_peers_are_used_with_a_warning_if_all_given_addresses_are_dead() -> None:
    reached, message, seconds = entered(Dialler({5: 0.2}, refusing=[0]), [0], [4, 5])
    assert reached == [address(5)]
    assert message.startswith(f"cannot reach {address(0)}: entering through 1 of the peers met before")
    assert seconds < 1.0


def test_peer_waits_for_known_peers_if_nobody_answers() -> None:
    reached, message, seconds = entered(Dialler({}), [0], [4, 5])
    assert reached == []
    assert "nor the 2 peers met last: waiting for one of 2 met before" in message
    assert seconds <= REACH_LIMIT_S + 0.1


def test_error_names_all_addresses_if_nobody_answers_and_no_peer_is_known() -> None:
    with pytest.raises(NetworkError, match="is it running") as caught:
        entered(Dialler({}, refusing=[0, 1]), [0, 1])
    assert str(address(0)) in str(caught.value)
    assert str(address(1)) in str(caught.value)


def test_a_first_peer_that_is_given_nobody_to_join_needs_nobody() -> None:
    assert entered(Dialler({}), [])[:2] == ([], "")
    assert entered(Dialler({5: 0.1}), [], [5])[:2] == ([address(5)], "")


def test_only_a_limited_number_of_known_peers_is_dialled() -> None:
    dialler = Dialler({0: 0.1})
    entered(dialler, [0], range(1, MAX_REMEMBERED_DIALLED + 9))
    assert len(dialler.dialled) == MAX_REMEMBERED_DIALLED + 1


@pytest.mark.parametrize("met", [0, 1, 8, 9, 64])
def test_everybody_remembered_gets_a_turn_and_few_are_dialled_at_once(met: int) -> None:
    remembered = {peer_identity(number).peer_id: [address(number)] for number in range(met)}
    goes = [select_batch(remembered, number) for number in range(8)]
    assert max(map(len, goes)) <= MAX_REMEMBERED_DIALLED
    assert {peer for go in goes for peer in go} == set(remembered)


def test_proxy_gets_its_own_timeout_and_its_refusal_is_reported() -> None:
    dialler = Dialler({})
    dialler.proxy_says = "the proxy is down"
    with pytest.raises(NetworkError, match="directly, and the proxy is down"):
        entered(dialler, [0])
    reached, message, took_s = entered(dialler, [0], met=[1])
    assert not reached
    assert message.endswith("met before; the proxy is down")
    assert took_s == pytest.approx(2 * REACH_LIMIT_S)
