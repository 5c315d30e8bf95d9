"""When primacy does anything to a cluster: the decision, and the gates that hold it back. Pure."""
