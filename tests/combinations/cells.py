"""The check of each cell of docs/reference/combinations.md: a run in one of `JOBS`, or a test in `CITED`."""

from tests.combinations.jobs import Job, Run

COMPRESSED = ("compressed Trainer", "compressed accelerate", "compressed Lightning")
EVERY_STEP = ("hook", *COMPRESSED)
LOCAL = ("own loop", "Trainer", "accelerate", "Lightning")
SHARDING = ("own loop", "Trainer", "accelerate")
COMPRESSED_STOPPING = ("compressed Trainer", "compressed Lightning")

PORT, SIZES, SHARE, STREAM = "one port", "machines of different sizes", "share_data", "share_data + streaming dataset"
ELASTIC, RESTARTS, CHECKPOINTS = "--max-workers", "--max-restarts", "--checkpoint-dir"
SSH_ELASTIC = "-H + --max-workers"
UNEVEN, BALANCE_GROUP, DEADLINE_GROUP = "balance, round_deadline", "balance, one group", "round_deadline, one group"
OVERLAP, OVERLAP_JOINS = "delay, fragments", "delay, fragments + joins, --checkpoint-dir"
AUTO, AUTO_JOINS = 'sync_every="auto"', 'sync_every="auto" + joins, --checkpoint-dir'
SCALED, STANDBY = "auto_scale", "a machine on standby"
AUTO_BALANCE_GROUP = 'sync_every="auto" + balance, one group'
AUTO_FSDP_GROUP = 'sync_every="auto" + FSDP2, one group'
FSDP, FSDP_GROUP = "FSDP2", "FSDP2, one group"
FSDP_JOINS = "FSDP2 + joins, --checkpoint-dir"
FSDP_LIMITS = "FSDP2, one group + balance, round_deadline, periodic checkpoints"
STOP, STOP_ELASTIC = "early stopping", "early stopping + --max-workers"
STOP_UNEVEN = "early stopping + balance, round_deadline"
STOP_OVERLAP = "early stopping + --max-workers + delay, fragments"
BEST = "load_best_model_at_end, also with joins"
FEEDBACK, EF21 = "error feedback + outer momentum, scaled or spectral merge", "ef21 + round_deadline"
OWN_KEYS = "keys of your own + several processes per worker"

DELAYED = {"delay": "auto", "fragments": 2}
BALANCED = {"settings": {"balance": True}}
AUTOMATIC = {"sync_every": "auto"}
AUTO_BALANCED = {"settings": AUTOMATIC | {"balance": True}, "steps": 48}
ADAPTING = {"settings": AUTOMATIC, "steps": 48, "adapts": True}
STANDING_BY = {"settings": AUTOMATIC, "steps": 48, "standby": True, "adam": True}
SLOW_FIRST = {"step": [50, 1], "exchange": 1.5}
SCALING = {"settings": AUTOMATIC | {"balance": False}, "adam": True, "factors": [1, round(2 ** (-1 / 3), 3)]}
"""The learning rate falls to its limit, because each round reverses the last. The gain is in thousandths."""
LATE = {"settings": {"round_deadline": 0.2}, "late": True}
TOPK = {"type": "topk", "ratio": 0.1}
FIXED_MACHINES = "need a fixed set of machines"
SAME_STEPS = "shards must take the same steps"
NO_SHARDING = "does not support ModelParallelStrategy"


def runs(loops, rows, refused=None, **options):
    return [Run(loop, rows, refused, options) for loop in loops]


def disturbed(loop, fsdp=False):
    """A machine joins; without FSDP2 it also crashes and is restarted. A second launch resumes from a checkpoint."""
    flags = "--max-workers 2 --max-restarts 1 --checkpoint-dir FOLDER/saved --checkpoint-every 9"
    options, size = {"steps": 80, "settings": DELAYED, "fsdp": fsdp}, 2 if fsdp else 1
    rows = [FSDP_JOINS] if fsdp else [ELASTIC, RESTARTS, CHECKPOINTS, OVERLAP_JOINS]
    if not fsdp or loop == "Trainer":
        options["settings"] = DELAYED | AUTOMATIC
        rows.append(AUTO_JOINS)
    joins = runs([loop], rows, joiner=True, crash=not fsdp, **options)
    resumes = runs([loop], rows, resumes=True, **options)
    return Job("join", joins, flags, (size, size), then=Job("join", resumes, flags, (size,)))


JOBS = {
    "compression through one port": Job(
        "join",
        [
            *runs(["hook"], [PORT, SIZES]),
            *runs(COMPRESSED, [PORT, SIZES, SHARE]),
            *runs(COMPRESSED, [], "the data of rank 2 differs", other_data=True),
            *runs(COMPRESSED, [STREAM], stream=True),
            *runs(COMPRESSED_STOPPING, [STOP], early_stopping=True, same_scores=True, end=12),
        ],
        sizes=(2, 1),
    ),
    "local steps through one port": Job(
        "join",
        [
            *runs(LOCAL, [PORT, SIZES, SHARE, OVERLAP], settings=DELAYED),
            *runs(LOCAL, [AUTO], **ADAPTING),
            *runs(LOCAL, [SCALED], **SCALING),
            *runs(LOCAL, [STOP], early_stopping=True, end=12, settings=AUTOMATIC),
            *runs(LOCAL, [], "the data of worker 1 differs", other_data=True),
            *runs(LOCAL, [STREAM], stream=True),
            *runs(LOCAL, [UNEVEN], **BALANCED),
            *runs(LOCAL, [UNEVEN], **LATE),
            *runs(["Trainer"], [STOP, BEST], early_stopping=True, best=True, end=12),
            *runs(["Trainer"], [STOP], early_stopping=True, eval_steps=3, best_step=6, end=9, settings=DELAYED),
            *runs(["Trainer"], [STOP], early_stopping="0", end=12),
            *runs(["Lightning"], [STOP], early_stopping=True, end=12),
            *runs(["accelerate"], [STOP], early_stopping=True, steps=15, end=12, reaches_last_step=True),
            *runs(LOCAL, [STOP_UNEVEN], early_stopping=True, end=12, **BALANCED),
            *runs(LOCAL, [STOP_UNEVEN], early_stopping=True, end=12, settings={"round_deadline": 60}),
            *runs(
                LOCAL, [FEEDBACK], "momentum amplifies", settings={"compression_params": TOPK, "outer_momentum": 0.9}
            ),
            *runs(
                LOCAL, [FEEDBACK], "spectral merge", settings={"compression_params": TOPK, "outer_merge": "spectral"}
            ),
            *runs(LOCAL, [EF21], "push of every worker", settings={"compression_params": "ef21", "round_deadline": 9}),
        ],
        sizes=(2, 1),
    ),
    "standby": Job(
        "join",
        [
            *runs(["own loop", "accelerate"], [STANDBY], **STANDING_BY),
            *runs(["own loop"], [STANDBY], stream=True, **STANDING_BY),
            *runs(["Trainer", "Lightning"], [STANDBY], save_steps=29, **STANDING_BY),
        ],
        sizes=(2, 1),
        timings=SLOW_FIRST,
    ),
    "one group": Job(
        "torchrun",
        [
            *runs(["own loop", "Trainer", "accelerate"], [BALANCE_GROUP], **BALANCED),
            *runs(["own loop", "accelerate"], [DEADLINE_GROUP], **LATE),
            *runs(LOCAL, [AUTO], **ADAPTING),
            *runs(["own loop", "accelerate"], [AUTO_BALANCE_GROUP], **AUTO_BALANCED),
            *runs(["Trainer"], [AUTO_BALANCE_GROUP], "a number of steps with balance", **AUTO_BALANCED),
            *runs(["Lightning"], [AUTO_BALANCE_GROUP], "balance .* process group spans them", **AUTO_BALANCED),
            # A pass over these loaders ends between two rounds, and at different steps in the replicas.
            *runs(["accelerate"], [BALANCE_GROUP], prepared_loader=True, samples=28, **BALANCED),
            *runs(["accelerate"], [DEADLINE_GROUP], prepared_loader=True, samples=28, **LATE),
            *runs(["accelerate"], [], "broadcasts each batch", prepared_loader=True, stream=True, **BALANCED),
            *runs(["Trainer"], [DEADLINE_GROUP], "one Trainer spans several replicas", **LATE),
            *runs(["Lightning"], [BALANCE_GROUP], "balance .* process group spans them", **BALANCED),
            *runs(["Lightning"], [DEADLINE_GROUP], "round_deadline .* process group spans them", **LATE),
            *runs(["compressed Lightning", "Lightning"], [FSDP_GROUP], NO_SHARDING, fsdp=True),
            *runs(["optimizer"], [FSDP_GROUP], "is sharded.*use average_shards", fsdp=True),
        ],
        sizes=(2,),
    ),
    "replicas of two processes": Job(
        "join",
        [
            *runs(EVERY_STEP[:3], [FSDP], "gradients of FSDP2 are averaged only within one", fsdp=True),
            *runs(["compressed Lightning"], [FSDP], NO_SHARDING, fsdp=True),
            *runs(["Lightning"], [FSDP, FSDP_JOINS], NO_SHARDING, fsdp=True),
            *runs(LOCAL, [OWN_KEYS], "cannot exchange keys of their own", own_keys=True),
            *runs(["own loop"], [SCALED], fsdp=True, **SCALING),
            *runs(["own loop"], [STANDBY], fsdp=True, **STANDING_BY),
        ],
        sizes=(2, 2),
        timings=SLOW_FIRST,
    ),
    "every step over ssh": Job("ssh", runs([*EVERY_STEP, "optimizer"], ["-H"])),
    "local steps over ssh": Job("ssh", runs(LOCAL, ["-H"])),
    "every step in an elastic job": Job(
        "ssh",
        [
            *runs(EVERY_STEP, [ELASTIC, SSH_ELASTIC], f"with --max-workers.*{FIXED_MACHINES}"),
            *runs(COMPRESSED_STOPPING, [STOP_ELASTIC], FIXED_MACHINES, early_stopping=True),
            *runs(["optimizer"], [ELASTIC, SSH_ELASTIC], "--max-workers needs the model on its servers"),
        ],
        "--max-workers 3",
    ),
    "local steps in an elastic job": Job(
        "ssh",
        [
            *runs(LOCAL, [SSH_ELASTIC]),
            *runs(LOCAL, [STOP_ELASTIC, STOP_OVERLAP], early_stopping=True, end=12, settings=DELAYED | AUTOMATIC),
        ],
        "--max-workers 3",
    ),
    "a joiner stops early with the best model": Job(
        "join",
        runs(
            ["Trainer"],
            [STOP_ELASTIC, BEST],
            joiner=True,
            early_stopping=True,
            best=True,
            steps=80,
            best_step=60,
            end=64,
            settings={"delay": "auto"},
        ),
        "--max-workers 2",
        sizes=(1, 2),
    ),
    "restarts": Job("join", runs(EVERY_STEP, [RESTARTS], f"--max-restarts.*{FIXED_MACHINES}"), "--max-restarts 1"),
    "checkpoints": Job(
        "join", runs(EVERY_STEP, [CHECKPOINTS], "only the machines hold the weights"), "--checkpoint-dir FOLDER/saved"
    ),
    "optimizer": Job("workers", runs(["optimizer"], [PORT, SIZES]), sizes=(2, 1)),
    "FSDP2 in one group": Job(
        "torchrun",
        [
            *runs(
                SHARDING,
                [FSDP_LIMITS],
                "periodic checkpoints do not cover",
                fsdp=True,
                variables={"KVSTORE_CHECKPOINT_DIR": "saved"},
            ),
            *runs(["own loop", "Trainer"], [FSDP_LIMITS], f"balance: .*{SAME_STEPS}", fsdp=True, **BALANCED),
            *runs(["accelerate"], [FSDP_LIMITS], f"round_deadline: .*{SAME_STEPS}", fsdp=True, **LATE),
            *runs(SHARDING, [AUTO_FSDP_GROUP], f"sync_every: .*{SAME_STEPS}", fsdp=True, settings=AUTOMATIC),
            *runs(["Lightning"], [FSDP_LIMITS, AUTO_FSDP_GROUP], NO_SHARDING, fsdp=True, **BALANCED),
        ],
        sizes=(4,),
    ),
    **{f"{loop}, disturbed": disturbed(loop) for loop in LOCAL},
    **{f"{loop} with FSDP2, disturbed": disturbed(loop, fsdp=True) for loop in ("Trainer", "accelerate")},
}

FSDP_FRAMEWORKS = "tests/bindings/frameworks/huggingface/test_fsdp.py::"
IN_ONE_GROUP = FSDP_FRAMEWORKS + "test_two_machines_of_two_ranks"
LAUNCHED = FSDP_FRAMEWORKS + "test_launched_machines_of_two_and_three_ranks"
SHARDED = "tests/bindings/torch/local_steps/replica/test_sharded.py::"
OPTIMIZER = "tests/bindings/torch/optimizer/"

CITED = {
    (RESTARTS, "optimizer"): (
        OPTIMIZER + "test_hierarchy_loss.py::"
        "test_launch_restarts_the_job_for_each_worker_of_a_machine_and_keeps_the_sum"
    ),
    (CHECKPOINTS, "optimizer"): OPTIMIZER + "test_hierarchy.py::test_a_periodic_checkpoint_resumes_bit_for_bit",
    (FSDP, "own loop"): (
        SHARDED + "test_machines_with_three_shards_two_copies_and_one_shard"
        "[machines_of_different_sizes_average_their_weights]"
    ),
    (FSDP, "Trainer"): LAUNCHED + "[trainer_ends_with_one_model_and_resumes]",
    (FSDP, "accelerate"): LAUNCHED + "[accelerate_ends_with_one_model_and_resumes]",
    (FSDP_JOINS, "own loop"): SHARDED + "test_a_job_resumes_from_a_periodic_checkpoint_and_a_sharded_machine_joins",
    (FSDP_GROUP, "hook"): "tests/bindings/torch/ddp/test_fsdp.py::test_machines_train_as_one_process_does",
    (FSDP_GROUP, "compressed Trainer"): IN_ONE_GROUP + "[trainer_compresses_as_an_own_loop_and_resumes]",
    (FSDP_GROUP, "compressed accelerate"): IN_ONE_GROUP + "[accelerate_compresses_as_an_own_loop_and_resumes]",
    # It compares the Trainer with `LocalSteps` in a loop of its own, which it also runs.
    (FSDP_GROUP, "own loop"): IN_ONE_GROUP + "[trainer_takes_local_steps_as_an_own_loop_and_resumes]",
    (FSDP_GROUP, "Trainer"): IN_ONE_GROUP + "[trainer_takes_local_steps_as_an_own_loop_and_resumes]",
    (FSDP_GROUP, "accelerate"): IN_ONE_GROUP + "[accelerate_takes_local_steps_as_an_own_loop_and_resumes]",
}
"""By row and loop: a test elsewhere in which this very pair works."""
