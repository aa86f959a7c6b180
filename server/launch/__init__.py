"""Runs and supervises a whole job: `gradkv launch` and `gradkv join`.

| file | job |
|---|---|
| `launch`, `external` | turn the options of `launch`, or another launcher's variables, into a plan |
| `plan`, `command` | the programs and the environment of each process |
| `supervisor`, `event_loop` | run a job and restart it; turn what happens into events |
| `supervision`, `restart_policy` | the job's phases, and what follows when a process fails |
| `roster_view` | the supervisor's copy of the scheduler's roster |
| `processes/` | starts the processes of one machine, and copies their output |
| `remote/` | workers on other machines, which join with a token |
| `ssh/` | starts those through ssh |
| `site/` | attaches local steps to an unchanged command |
"""
