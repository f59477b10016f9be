"""The result tables, by subject. `table.py` explains how to add one."""
