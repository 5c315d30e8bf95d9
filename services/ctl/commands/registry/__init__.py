"""Commands for the registry: one group for each kind of item."""
