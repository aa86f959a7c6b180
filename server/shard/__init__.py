"""The logic of one server: stores its keys, sums each round's pushes, applies updates and answers pulls."""
