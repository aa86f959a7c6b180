"""The built-in codecs, one algorithm or family per module. Each module's docstring specifies its payload."""
