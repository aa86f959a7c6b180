"""The handling of user input: arrays of any library, and their keys, dtypes, sums, chunks and rows."""
