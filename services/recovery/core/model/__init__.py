"""The immutable values of the recovery service. They depend on no other package of the service."""
