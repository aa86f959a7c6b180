"""`auto_scale`: adapts the learning rate, the momenta and the accumulation to the number of machines.

`timing/decision.py` applies these formulas after each round. `outer/default_scaled_merge` is separate, and also works
without them.

| file | purpose |
|---|---|
| `rule` | the factors for the learning rate, Adam's beta1 and the outer momentum, and the gain that adapts the first |
| `messages` | tells the user about the factors, and warns if the job takes far fewer steps than one machine |
| `direction` | measures on a sample of the weights whether the updates keep their direction |
| `division` | the rule that divides the script's step, for `divide_accumulation` and `divide_batch` |
"""
