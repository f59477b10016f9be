"""The commands of the tools. `peers/cli/app.py` registers them."""
