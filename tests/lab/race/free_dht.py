"""hivemind's DHT with its records in files. Its libp2p daemon still carries matchmaking and all-reduce over the links.

Progress reports and the search for groups cost nothing at full scale. Here they would take much of the slow link.
"""

import asyncio
import hashlib
from pathlib import Path
from typing import Any

import benchmarks.hivemind_patches  # noqa: F401

# isort: split
import hivemind
import msgspec
from hivemind.utils import ValueWithExpiration, get_dht_time

_LOOKUP_S = 0.02
"""Matchmaking repeats a lookup as soon as it returns."""


class FreeDHT(hivemind.DHT):
    def __init__(self, folder: Path, **options: Any) -> None:
        self._folder = folder
        # Only the daemons need each other, and a ping may be late while many peers start.
        super().__init__(ensure_bootstrap_success=False, start=True, **options)

    async def store(self, key: str, value: object, expiration_time: float, subkey: bytes, **_: object) -> bool:
        new = self._folder / f"{key}-{hashlib.sha256(subkey).hexdigest()}.new"
        new.write_bytes(msgspec.msgpack.encode((subkey, value, expiration_time)))
        new.replace(new.with_suffix(".record"))
        return True

    def get(self, key: str, *, latest: bool = False, return_future: bool = False) -> Any:
        return self._later(key) if return_future else self._read(key)

    async def _later(self, key: str) -> ValueWithExpiration | None:
        await asyncio.sleep(_LOOKUP_S)
        return self._read(key)

    def _read(self, key: str) -> ValueWithExpiration | None:
        records = (msgspec.msgpack.decode(path.read_bytes()) for path in self._folder.glob(f"{key}-*.record"))
        values = {sub: ValueWithExpiration(value, until) for sub, value, until in records if until > get_dht_time()}
        return ValueWithExpiration(values, max(value.expiration_time for value in values.values())) if values else None
