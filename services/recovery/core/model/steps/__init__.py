"""The steps of recoveries, one class for each kind. Pure.

`command.py` has their base class and explains the terms, and `catalogue.py` lists them. The module of the same name in
`execute/` runs them. A function whose name ends in `_step` only builds a step, and one whose name ends in `_operations`
only builds operations.
"""
