"""What a peer reports about itself: status, metrics, health and the findings of ``doctor()``."""
