"""Local steps (DiLoCo) for arrays of any library. Servers import only `outer` and `spectral`.

| file | job |
|---|---|
| `diloco` | the public class: what happens in a step, and in `finish` |
| `settings`, `ownership`, `arrays` | validate its arguments, configure the store, read and write the user's arrays |
| `partition` | the fragments of the model, and which of them are due at a step |
| `fragment`, `round` | the life cycle of a round |
| `overlap` | the delay and the fragments of `delay="auto"` |
| `device` | rounds on a GPU; the only file that imports PyTorch |
| `catch_up`, `step_count` | the step at which a joiner, a late worker or a resumed job continues |
| `periodic` | the step that a periodic checkpoint holds |
| `external_updates` | warnings about weights that were loaded, not trained |
| `balance`, `sampling` | two piggybacks: the workers' speeds, and the ledger of `ElasticSampler` |
| `outer`, `spectral` | the outer optimizer |
"""
