"""A worker's requests to the servers: `session` routes and completes them, and each server has a `lane`."""
