"""The parts of deciding on a recovery: inputs, evidence, preconditions (gates), and changes of stored roles.

Begin with `rules/rules.py`, which combines them.
"""
