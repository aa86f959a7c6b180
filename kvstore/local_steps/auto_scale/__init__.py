"""`auto_scale`: scales a job to its machines. `outer/default_scaled_merge` is separate, and also works without it.

| file | job |
|---|---|
| `rule` | the factors for the learning rate, Adam's beta1 and the outer momentum |
| `machine_count` | the piggyback that counts the machines by speed |
| `diversity` | measures how much the updates differ between workers, and between rounds |
| `gain` | the factor of the learning rate that follows those two |
| `shortfall` | the warning of a job that cannot make up for its fewer steps |
| `division` | the rule that divides the gradient accumulation, for `divide_accumulation` |
| `hint` | what a script that leaves that argument out would gain by it |
"""
