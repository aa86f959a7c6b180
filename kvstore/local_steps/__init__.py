"""Local steps (DiLoCo) for arrays of any library. Servers import only `outer`, `scaled` and `spectral`.

| file | job |
|---|---|
| `diloco` | the public class: what happens in a step, and in `finish` |
| `settings`, `ownership`, `arrays` | validate its arguments, configure the store, read and write the user's arrays |
| `partition` | the fragments of the model |
| `fragment`, `round` | the life cycle of a round |
| `schedule`, `grid` | the steps at which rounds begin and end |
| `auto_length`, `overlap` | the choices of `sync_every="auto"`, and of `delay="auto"` with a fixed length |
| `time_split`, `advice` | where a worker's time goes, and what the user is told |
| `device` | rounds on a GPU; the only file that imports PyTorch |
| `catch_up`, `step_count` | the step at which a joiner, a late worker or a resumed job continues |
| `periodic` | the step that a periodic checkpoint holds |
| `external_updates` | warnings about weights that were loaded, not trained |
| `balance`, `sampling` | two piggybacks: the workers' speeds, and the ledger of `ElasticSampler` |
| `outer`, `scaled`, `spectral` | the outer optimizer, and its merges |
"""
