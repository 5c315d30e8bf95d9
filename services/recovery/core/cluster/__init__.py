"""The cluster as one value (`cluster.py`), and when primacy does anything to it (`decide.py`). Pure."""
