"""Runs work for threads inline, so that it fits into virtual time."""

import asyncio
from collections.abc import Callable

import pytest


@pytest.fixture(autouse=True)
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Virtual time does not wait for a thread."""

    async def at_once(work: Callable[..., object], *given: object, **named: object) -> object:
        return work(*given, **named)

    monkeypatch.setattr(asyncio, "to_thread", at_once)
