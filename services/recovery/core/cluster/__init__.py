"""What is known about a cluster: its record and its readings, as values."""
