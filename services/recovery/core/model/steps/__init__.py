"""The steps of recoveries, one class for each kind. Pure.

`command.py` has their base class and explains the terms, and `catalogue.py` finds them. Each class names the handlers
that run it. A function whose name ends in `_step` only builds a step, and one whose name ends in `_operations` only
builds operations.
"""
