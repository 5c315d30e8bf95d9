"""When primacy does anything to a cluster, and how its record changes. Begin with `rules.py`."""
