"""The processes that `launch` or `join` runs on one machine.

| file | purpose |
|---|---|
| `children` | starts them, and terminates the processes that they leave behind |
| `exits` | describes how a process has exited |
| `output`, `log_file` | copy their output to a terminal or a file |
| `gpus` | divides the machine's GPUs among them |
"""
