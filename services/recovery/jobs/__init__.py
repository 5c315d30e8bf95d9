"""Work beside the recoveries, on a schedule or on request. No recovery depends on it."""
