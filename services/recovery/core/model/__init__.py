"""What is: operations, steps, the stored record, and `Cluster`. They depend on no other package of the service."""
