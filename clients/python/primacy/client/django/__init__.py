"""A database backend for Django that follows the primary or the replicas: `"ENGINE": "primacy.client.django"`."""
