"""What the services share of the consensus group: the parts of a cluster's record, and the follower of its streams."""
