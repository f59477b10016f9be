"""Distributes the shared corpora that a charter names, and the model's other files, between peers.

`contents.py` describes a corpus's files, and `folder.py` stores them. `giving.py`, `fetching.py` and `uploading.py`
move them between peers. `portions.py` decides which peer trains on which shard, and `supply.py` supplies the trainer.
A *source* is any peer that supplies files.
"""
