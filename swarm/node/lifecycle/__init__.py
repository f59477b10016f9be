"""Starting, running and stopping the node process. Read `process.py` first."""
