"""`Group`, the collectives that the library runs among ranks, and the checks that are built on them."""
