"""Incidents: the status of a cluster, or of the group, over time. Pages, the report and the history draw them."""
