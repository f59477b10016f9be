"""A swarm of four with one rogue peer, and helpers that damage its frames."""

from collections.abc import Callable

from tests.simulation import Simulation, make_charter

ROGUE = 3
HONEST = (0, 1, 2)


def first_scale(bits: int) -> Callable[[bytearray], bytearray]:
    """The scale of the first block replaced (little-endian bfloat16)."""

    def change(data: bytearray) -> bytearray:
        data[:2] = bits.to_bytes(2, "little")
        return data

    return change


NAN_BF16 = 0x7FC0


async def four(codec: str = "int8") -> Simulation:
    sim = Simulation(make_charter(4, codec=codec, chunk_elements=150, ceiling_s=10.0), seed=1)
    for number in (*HONEST, ROGUE):
        await sim.start(number)
    return sim
