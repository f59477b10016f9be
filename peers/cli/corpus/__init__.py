"""`tapestry corpus`: packs text into token shards. Begin with `commands.py`."""
