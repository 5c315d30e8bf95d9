"""What the runner and the use cases share: the state of this node, its policy, and its ports."""
