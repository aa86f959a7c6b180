"""Shares a loader's data among the processes of a job. `kvstore.local_steps.sampling` assigns the samples.

| file | job |
|---|---|
| `arguments` | checks the arguments of `share_data` |
| `start` | compares the processes' data, and lets the rounds divide it |
| `shared_loader` | the result of `share_data`, which also says when the job ends |
| `passes` | keeps a script's own counts of batches and epochs from ending the job early |
| `sampler`, `samples` | `ElasticSampler`, and each process's part of its replica's samples |
| `own_data`, `fixed_shards`, `loader_internals` | refuse a script that divides the data itself, and does so wrongly |
| `batches` | lists the batches of a sampler that does more than shuffle |
| `stream`, `datasets_internals` | read the shards of a stream; refuse one whose shards do not partition it |
"""
