"""When a worker's rounds begin and end.

| file | job |
|---|---|
| `schedule`, `grid` | the step count, and the steps at which rounds begin and end |
| `source` | the times of steps and exchanges: measured, or from the job's model |
| `auto_length_rule`, `length_agreement` | the rule for length, delay and fragments, and the piggyback that agrees |
| `first_length` | the length of a large model's rounds before they are measured |
| `speeds`, `balance` | the rule that gives stragglers fewer steps, and the piggyback with the workers' speeds |
| `advice`, `slow_links` | what the user is told about the schedule |
| `reports` | logs that advice, and passes figures on to the dashboard |
"""
