"""Pins the interface that each release offers to users' programs, and tests that today's code still offers it.

    COMMIT.json      the interface of that commit's release, written by its own code and never edited
    __main__.py      writes such a file: `python -m tests.compat.programs COMMIT`, in a checkout of that commit
    interface.py     collects the whole interface from the next four modules
    names.py         the Python names in `swarm.__all__`, with their signatures, members and bases
    fields.py        the fields of events, policy files and recipes
    command_line.py  commands, arguments and options
    printed.py       the fields that commands print with `--json`, and exit codes; `recorder.py` runs the commands
    compare.py       the rules of the comparison: additions are fine, but removals and changes are breaks
    corrected.py     breaks that are accepted, because the release itself was wrong

To pin a release that has no such folder, copy `tests/compat/programs` and `tests/compat/released` into its checkout.
"""
