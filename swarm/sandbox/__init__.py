"""Sandboxes that the Linux kernel enforces: a trainer gets its data but no network, and a node never gets the data.

The trainer runs a large stack of libraries, and possibly a user's own script, on private data. Its sandbox leaves it
one way out, which is the channel to its node, where the data policy applies. Three independent layers see to that:

- Namespaces give it an empty network, its own processes, and a file system with only its own files (`namespaces.py`,
  `view.py`).
- A system call filter blocks the ways around those, and blocks connections where namespaces are missing (`seccomp.py`).
- Landlock restricts its file access a second time (`landlock.py`).

Hosts support different layers, so `levels.py` names what was achieved. Read `start.py` first, then `launcher.py`.
"""
