"""The processes that `launch` or `join` runs on one machine.

| file | job |
|---|---|
| `children` | starts them, and ends what they leave behind |
| `exits` | how one has exited |
| `output`, `log_file` | their output, on a terminal and in a file |
| `gpus` | divides the machine's GPUs among them |
"""
