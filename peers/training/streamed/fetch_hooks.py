"""Lets a streamed model, which stays in host memory, be called as if it were on the device, for example to score it.

The model's *parts* are its embedding, each layer, and its head (`parts.py`). Each one is uploaded just before it runs,
and freed when the next one begins.
"""

from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from peers.training.copies import DeviceCopier, Upload
from peers.training.streamed.parts import Parts


class FetchHooks:
    """Hooks that upload each part of a model just before it runs, so that a model in host memory can be called."""

    def __init__(self, parts: Parts, copies: DeviceCopier) -> None:
        model = parts.model
        self._copies = copies
        self._rest = parts.rest
        self._order = [parts.embedding, *parts.layers, parts.head]
        self._is_enabled = True
        self._is_in_call = False
        self._call_stack = ExitStack()
        """Holds the device copy of `parts.rest`, such as the final norm, during a call of the model."""
        self._part_stack = ExitStack()
        """Holds the device copy of the part that is running."""
        self._prefetched: dict[int, Upload] = {}

        modules = (model.get_input_embeddings(), *parts.layer_modules, model.get_output_embeddings())
        fetches = {module: partial(self._fetch, index) for index, module in enumerate(modules)}
        pre_hooks = {model: self._begin_call} | fetches
        self._hooks = [module.register_forward_pre_hook(hook, prepend=True) for module, hook in pre_hooks.items()]
        # The head stays on the device until the call ends, because a loss that is computed in pieces reads its weights
        # in an earlier forward hook.
        self._hooks.append(model.register_forward_hook(self._end_call, always_call=True))

    @contextmanager
    def paused(self) -> Generator[None]:
        """Disable the hooks for a caller that uploads the parts itself."""
        self._is_enabled = False
        try:
            yield
        finally:
            self._is_enabled = True

    def remove(self) -> None:
        """Remove the hooks from the model."""
        for hook in self._hooks:
            hook.remove()

    def _begin_call(self, *_: Any) -> None:
        if self._is_enabled:
            self._is_in_call = True
            weights = self._copies.upload(self._rest.parameters).wait()
            self._call_stack.enter_context(self._rest.using(weights))

    def _fetch(self, index: int, *_: Any) -> None:
        """Replace the previous part on the device by part `index`, and start to upload the next one."""
        if not self._is_in_call:
            return

        self._part_stack.close()
        part = self._order[index]
        upload = self._prefetched.pop(index, None)
        if upload is None:
            upload = self._copies.upload(part.parameters)
        self._part_stack.enter_context(part.using(upload.wait()))

        if index + 1 < len(self._order) and not self._prefetched:
            self._prefetched[index + 1] = self._copies.upload(self._order[index + 1].parameters)

    def _end_call(self, *_: Any) -> None:
        if self._is_in_call:
            self._is_in_call = False
            self._copies.finish()
            self._prefetched.clear()
            self._part_stack.close()
            self._call_stack.close()
