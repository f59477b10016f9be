"""Works out by linear algebra which combinations of updates follow from the messages of secure sums.

A masked part is an equation: its value is an update plus or minus some masks, modulo a power of two. A mask is named by
the bytes of its key, so two masks are the same unknown exactly if the real code would generate the same stream. Unknown
masks are uniformly random, so the parts tell nothing but their combinations in which all of those cancel.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from swarm.reduce.secure.driver import SecureSumDriver

CHUNK = 0
"""The chunk that is analysed. The others have the same equations with other keys."""


@dataclass(frozen=True)
class Update:
    """One update of an honest peer. It stays the same unknown in every attempt that it is offered to."""

    member: str
    peer: str
    number: int


Unknown = Update | bytes
Equation = Mapping[Unknown, int]
"""The coefficient of each unknown."""


def equation_of_part(driver: SecureSumDriver, update: Update) -> Equation:
    """Return the equation of the part that a peer masks with this driver's keys."""
    equation = Counter[Unknown]()
    # Only in a sum of 16 bits does a peer multiply its codes by its weight.
    equation[update] = 1 if driver.run.masks_in_groups else driver.roster.weights[driver.index]
    equation[driver.own_key(CHUNK)] += 1
    for other, key in driver.pair_keys(CHUNK).items():
        equation[key] += 1 if other > driver.index else -1
    return equation


def without_unknowns(
    equations: Iterable[Equation], is_unwanted: Callable[[Unknown], bool], modulus: int
) -> list[Equation]:
    """Return equations that generate all combinations of the given ones in which the unwanted unknowns cancel."""
    remaining = [_combine(modulus, (1, equation)) for equation in equations]
    unwanted = dict.fromkeys(unknown for equation in remaining for unknown in equation if is_unwanted(unknown))
    for unknown in unwanted:
        remaining = _eliminate(remaining, unknown, modulus)
    return [equation for equation in remaining if equation]


def _eliminate(equations: list[Equation], unknown: Unknown, modulus: int) -> list[Equation]:
    """Make one step of Gaussian elimination modulo a power of two."""
    results = [equation for equation in equations if unknown not in equation]
    affected = [equation for equation in equations if unknown in equation]
    if not affected:
        return results

    # The coefficient with the fewest factors of two divides all the others.
    pivot, *others = sorted(affected, key=lambda equation: math.gcd(equation[unknown], modulus))
    power_of_two = math.gcd(pivot[unknown], modulus)
    inverse = pow(pivot[unknown] // power_of_two, -1, modulus)
    for equation in others:
        factor = equation[unknown] // power_of_two * inverse
        results.append(_combine(modulus, (1, equation), (-factor, pivot)))

    # A mask that is added twice leaves the lowest bit readable, which this multiple of the pivot keeps.
    results.append(_combine(modulus, (modulus // power_of_two, pivot)))
    return results


def _combine(modulus: int, *terms: tuple[int, Equation]) -> Equation:
    """Return the sum of these multiples of equations, without the unknowns that cancel."""
    total = Counter[Unknown]()
    for factor, equation in terms:
        for unknown, coefficient in equation.items():
            total[unknown] += factor * coefficient
    return {unknown: coefficient % modulus for unknown, coefficient in total.items() if coefficient % modulus}
