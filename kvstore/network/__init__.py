"""The messages between processes, their encoding as bytes, and the transports that carry them."""
