"""A user at a terminal, for tests of commands that ask questions."""

import re
import threading

from tests.processes.commands import Terminal, wait_for


class Person(Terminal):
    """A user at a terminal, who agrees to everything and takes the default of other questions."""

    def __init__(self) -> None:
        super().__init__()
        self._is_done = threading.Event()
        threading.Thread(target=self._answer, daemon=True).start()

    def wait_for_match(self, pattern: str) -> str:
        wait_for(pattern, lambda: bool(re.search(pattern, self.text)))
        return re.findall(pattern, self.text)[0]

    def close(self) -> None:
        self._is_done.set()
        super().close()

    def _answer(self) -> None:
        answered = 0
        while not self._is_done.wait(0.2):
            text = self.text
            if text.endswith("]: ") and len(text) > answered:
                answered = len(text)
                self.type("y\n" if text.lower().endswith("[y/n]: ") else "\n")
