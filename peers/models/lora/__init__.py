"""Runs that train a LoRA adapter on frozen weights."""
