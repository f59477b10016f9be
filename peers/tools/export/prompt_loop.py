"""Implements `tapestry sample` without a prompt: it reads messages line by line, and prints what the model writes."""

import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

from peers.cli.output import print_message
from peers.data.chat.conversation import Turn
from peers.tools.export.loading import LoadedModel
from peers.tools.export.placement import Placement
from peers.tools.export.sampling import Sampling, should_chat, write_text
from swarm.errors import UsageError

MAX_LINE_BYTES = 2**20


def run_prompt_loop(loaded: LoadedModel, placement: Placement, sampling: Sampling, show: Callable[[str], None]) -> None:
    """Answer or continue each line of stdin until it ends. A chat model also sees the earlier turns.

    Raises:
        UsageError: the model cannot chat, or a line exceeds `MAX_LINE_BYTES`.
        ModelError: tokenizer, chat template or generation settings cannot be used.
    """
    is_chat = should_chat(loaded, sampling.chat)
    invitation = "type a message" if is_chat else "type the beginning of a text, which the model continues"
    end_of_input = "Ctrl+Z with Enter" if sys.platform == "win32" else "Ctrl+D"
    print_message(f"{invitation}. {end_of_input} ends")

    history: list[Turn] = []
    for number, line in enumerate(_read_lines()):
        reseeded = replace(sampling, seed=sampling.seed + number)
        try:
            result = placement.run(loaded, partial(write_text, prompt=line, sampling=reseeded, history=history))
        except UsageError as error:  # only this line is too long
            print_message(str(error))
            continue
        show(result.text if is_chat else line + result.text)
        if is_chat:
            history += [{"role": "user", "content": line}, {"role": "assistant", "content": result.text}]


def _read_lines() -> Iterator[str]:
    """Yield the lines of stdin that are not blank, showing a prompt if a person types them."""
    while True:
        if sys.stdin.isatty():
            print("> ", end="", file=sys.stderr, flush=True)
        data = sys.stdin.buffer.readline(MAX_LINE_BYTES + 1)
        if not data:
            return
        if len(data) > MAX_LINE_BYTES:
            raise UsageError(f"a line has more than {MAX_LINE_BYTES:,} bytes: give one message a line")
        try:
            line = data.decode().rstrip("\r\n")
        except UnicodeDecodeError:
            print_message("that line is not UTF-8 text: set the terminal to UTF-8")
            continue
        if line.strip():
            yield line
