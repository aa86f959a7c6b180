"""Detects edits: changes to a model's weights that no optimizer made, such as `load_state_dict` or pruning.

| file | job |
|---|---|
| `fingerprints` | a cheap summary of a tensor's values |
| `detector` | decides which changes of trained parameters are external updates |
| `frozen` | finds changes of frozen parameters |
| `modified` | finds the frozen parameters that no longer have their initial values |
| `max_norm` | finds the embeddings that edit their own table |
| `hooks` | calls an observer around each step of the given optimizers |
| `propagation` | gives an edit to all ranks, if the optimizer runs on every worker |

`local_steps/edits/` and `mxnet_style/stored_weights.py` act on the findings too.
"""

from kvstore.bindings.torch.edits.detector import EditDetector, check_switch
from kvstore.bindings.torch.edits.fingerprints import checksum, checksums, fingerprint, norms
from kvstore.bindings.torch.edits.frozen import FrozenEdits
from kvstore.bindings.torch.edits.hooks import StepHooks

__all__ = ["EditDetector", "FrozenEdits", "StepHooks", "check_switch", "checksum", "checksums", "fingerprint", "norms"]
