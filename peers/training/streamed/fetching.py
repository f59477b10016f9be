"""Lets a streamed model be called like any other, without gradients: hooks fetch each part when its turn comes."""

from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from peers.training.copies import Copies, Upload
from peers.training.streamed.parts import Parts


class Fetching:
    """The hooks of one model. They stay on it."""

    def __init__(self, parts: Parts, copies: Copies) -> None:
        model = parts.model
        self._copies = copies
        self._rest = parts.rest
        self._order = [parts.embedding, *parts.layers, parts.head]
        self._is_on, self._is_called = True, False
        self._whole_call, self._one_part = ExitStack(), ExitStack()
        self._ahead: dict[int, Upload] = {}
        modules = (model.get_input_embeddings(), *parts.layer_modules, model.get_output_embeddings())
        before = {model: self._begin} | {each: partial(self._fetch, place) for place, each in enumerate(modules)}
        self._hooks = [
            *(module.register_forward_pre_hook(hook, prepend=True) for module, hook in before.items()),
            # The head stays until here, since a loss in pieces reads it in an earlier hook.
            model.register_forward_hook(self._end, always_call=True),
        ]

    @contextmanager
    def paused(self) -> Generator[None]:
        """For a caller that fetches the parts itself."""
        self._is_on = False
        try:
            yield
        finally:
            self._is_on = True

    def remove(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _begin(self, *_: Any) -> None:
        if self._is_on:
            self._is_called = True
            self._whole_call.enter_context(self._rest.using(self._copies.upload(self._rest.parameters).wait()))

    def _fetch(self, place: int, *_: Any) -> None:
        if not self._is_called:
            return
        self._one_part.close()
        part = self._order[place]
        upload = self._ahead.pop(place, None) or self._copies.upload(part.parameters)
        self._one_part.enter_context(part.using(upload.wait()))
        if place + 1 < len(self._order) and not self._ahead:
            self._ahead[place + 1] = self._copies.upload(self._order[place + 1].parameters)

    def _end(self, *_: Any) -> None:
        if self._is_called:
            self._is_called = False
            self._copies.finish()
            self._ahead.clear()
            self._one_part.close()
            self._whole_call.close()
