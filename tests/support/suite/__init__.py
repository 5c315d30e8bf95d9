"""What the tests of the whole suite share: clusters with a running node, and waits for what it reports."""
