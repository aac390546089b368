"""What peers send each other over the transport: messages, fragments, size limits and connection handling."""
