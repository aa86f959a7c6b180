"""Weight copies: tensors in which an optimizer holds weights of its own, such as float32 master weights.

An optimizer computes the next weights from its copies, so it would undo whatever a binding has written into the model.

| file | job |
|---|---|
| `copies` | moves the copies with the weights, and keeps them consistent through checkpoints |
| `search` | identifies copies in an optimizer |
| `named` | the argument `weight_copies`, which names those that are not identified |
| `undone` | notices a round that an unknown copy has undone |
"""
