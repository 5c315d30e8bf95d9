"""Advice as a value, its sentences, and its proto messages."""
