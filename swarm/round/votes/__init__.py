"""Casts and collects the votes on a round's value, and the members' votes on its quality.

Read `acceptor.py` and `vote_collection.py` first. The rules that count votes are in `swarm.chain.voting`.
"""
