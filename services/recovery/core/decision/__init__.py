"""The inputs, evidence and gates of a decision, and the changes of a cluster's record. Begin with `rules/rules.py`."""
