"""`auto_scale`: adapts the learning rate, the momenta and the accumulation to the number of machines.

`timing/decision.py` applies these formulas after each round. `outer/default_scaled_merge` is separate, and also works
without them.

| file | purpose |
|---|---|
| `rule` | the factors for the learning rate, Adam's beta1 and the outer momentum |
| `machine_count` | the piggyback that counts the machines by speed |
| `diversity`, `coordinates` | measures on a sample how much the updates differ between workers, and between rounds |
| `gain` | the factor of the learning rate that follows these two measurements |
| `shortfall` | the warning for a job that cannot compensate for taking fewer steps than one machine |
| `division` | the rule that divides the gradient accumulation, for `divide_accumulation` |
| `hint` | tells the author of a script without that argument what it would gain |
"""
