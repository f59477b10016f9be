"""Predicted memory of open models, beside torch's memory tracker."""
