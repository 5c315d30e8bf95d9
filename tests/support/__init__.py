"""What several tests share: fakes, builders of values, and hostile peers."""
