"""Measures the cost of averaging the factors of LoRA adapters, not their products: `make lab NAME=factors`."""
