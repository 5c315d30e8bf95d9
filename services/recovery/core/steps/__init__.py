"""The steps of recoveries, one class for each kind. Pure.

`command.py` has their base class, and `catalogue.py` lists them. The module of the same name in `execute/` runs them.
"""
