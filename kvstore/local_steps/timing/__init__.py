"""Decides when a worker's rounds begin and end.

| file | purpose |
|---|---|
| `schedule` | the step count, and the steps at which rounds begin and end |
| `source` | the times of steps and exchanges: measured, or taken from the job's model of them |
| `round_report` | the report that each worker sends with a round, and the result that all receive |
| `meter` | measures a worker's costs, and builds its report |
| `agreement`, `decision` | the job's shared state, and the one function that advances it by a round's result |
| `tracker`, `agreement_formats` | one worker's copy of that state, and its text in checkpoints |
| `auto_length_rule` | the rule for the length of rounds and the number of fragments |
| `first_length` | the length of a large model's rounds before any has been measured |
| `speeds`, `balance` | the rule that gives stragglers fewer steps, and the measurement of a worker's speed |
| `advice` | the messages and warnings about the schedule |
| `reports` | logs that advice, and passes figures to the dashboard |
"""
