"""Topology changes that an operator requests: their planners and their procedure. Pure.

A planner takes a `ChangeContext` (new readings of the servers, and the request) and returns a `ChangePlan`: steps with
their exact statements and those that undo them, or a named refusal. A change runs exactly the steps of its plan.

A lane is a sequence of steps that succeeds or is undone as a whole. Lanes run in parallel, for example one for each
replica that is moved.
"""
