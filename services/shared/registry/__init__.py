"""The registry as values (downtimes, promotion rules, policies, settings), and what follows from them."""
