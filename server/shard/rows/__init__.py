"""Row-sparse keys on a server. Each of S servers holds one chunk of such a key, whatever its size: every S-th row.

Rounds, staleness and lost workers are handled as for any chunk. `chunk` implements `StoredChunk` for rows, and
`requests` reads and writes rows for `init` and checkpoints.
"""
