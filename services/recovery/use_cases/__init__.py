"""The use cases that `app.py` combines: recoveries for findings, for requests, and for servers that came back."""
