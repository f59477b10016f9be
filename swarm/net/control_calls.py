"""Closes the connection to p2pd of a call that fails or is cancelled. hivemind leaves that to the garbage collector."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

_CALLS = ("identify", "connect", "list_peers", "disconnect", "stream_open", "stream_handler", "remove_stream_handler")
_opened: ContextVar[list[asyncio.StreamWriter]] = ContextVar("opened")
_Call = Callable[..., Awaitable[Any]]


def close_failed_calls(control: Any) -> None:
    """Changes one `ControlClient` of hivemind. Each of its calls opens a connection of its own."""
    connect = control.daemon_connector.open_connection

    async def noting() -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await connect()
        _opened.get([]).append(writer)
        return reader, writer

    control.daemon_connector.open_connection = noting
    for name in _CALLS:
        setattr(control, name, _closing(getattr(control, name)))


def _closing(call: _Call) -> _Call:
    async def closing(*args: object, **kwargs: object) -> Any:
        writers: list[asyncio.StreamWriter] = []
        _opened.set(writers)
        try:
            return await call(*args, **kwargs)
        except BaseException:
            for writer in writers:
                writer.close()
            raise
        finally:
            writers.clear()

    return closing
