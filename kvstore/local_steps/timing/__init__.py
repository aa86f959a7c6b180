"""Decides when a worker's rounds begin and end.

| file | purpose |
|---|---|
| `schedule`, `grid` | the step count, and the steps at which rounds begin and end |
| `source` | the times of steps and exchanges: measured, or taken from the job's model of them |
| `agreement`, `decision` | the job's shared state, and the one function that advances it after a round |
| `agreement_formats` | that state as a row of integers, and as text in checkpoints |
| `length_agreement` | the piggyback that measures a worker's costs and follows the agreement |
| `auto_length_rule` | the rule for the length of rounds and the number of fragments |
| `first_length` | the length of a large model's rounds before any has been measured |
| `speeds`, `balance` | the rule that gives stragglers fewer steps, and the piggyback with the workers' speeds |
| `advice`, `slow_links` | the messages and warnings about the schedule |
| `reports` | logs that advice, and passes figures to the dashboard |
"""
