"""Rules about replicas and their channels that several services apply. Pure."""
