"""`LocalTraining`: holds a framework's settings of local steps, and starts a `LocalRun` for each training run."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack

import torch

from kvstore import joined
from kvstore.bindings.frameworks.life_cycle import warn_of_single_process
from kvstore.bindings.frameworks.local_run import Framework, LocalRun
from kvstore.bindings.frameworks.wrappers import inner_optimizers, unwrapped
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.local_steps.closing import LocalStepsCloser
from kvstore.bindings.torch.model.parameters import Exclusion
from kvstore.bindings.torch.model.sharding import independent_replicas
from kvstore.errors import ParameterError
from kvstore.factory import store_name
from kvstore.local_steps.settings import Interface, Settings, names_of

_using_job: list[LocalStepsCloser] = []
"""The closer of the `LocalSteps` that uses the job's servers, if any. The servers serve only one at a time.

It is closed only by the next run, since a program may save after training. Until then only the script's own objects
keep that `LocalSteps` and its model alive.
"""
_FROM_FRAMEWORK = ("optimizer", "ddp")
"""The arguments of `LocalSteps` that are not settings, because each run has its own."""


class LocalTraining:
    """The settings that the user has given to a framework's binding, from which `start` begins one run after another.

    It can be created before the process group exists. Pickled callbacks name this class and its module.

    Attributes:
        settings: The validated settings, with their defaults.
        given: The names of the settings that the user has passed.
    """

    def __init__(self, arguments: Mapping[str, object], interface: Interface = Interface.TORCH) -> None:
        """Validate `arguments`, the settings that the user has given to this `interface`. Raises ParameterError.

        No job is joined, and no `LocalSteps` is created, until `start`.
        """
        for name in _FROM_FRAMEWORK:
            if name in arguments:
                text = f"{name} is not a setting here, because the binding takes it from the framework: remove it"
                raise ParameterError(text, parameter=name)

        # Copy mappings, and materialize an iterator such as `head.parameters()`, which is read more than once.
        arguments = {name: dict(value) if isinstance(value, Mapping) else value for name, value in arguments.items()}
        if isinstance(exclude := arguments.get("exclude"), Iterator):
            arguments["exclude"] = list(exclude)

        self.settings = Settings.parse(arguments, interface)
        self.given = set(arguments)
        self._interface = interface
        self._open: list[LocalStepsCloser] = []
        """The closer of the open run on a store that the user has passed or that is local. See also `_using_job`."""

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle only the settings that the user has given, so that a copy takes no part in a run."""
        return LocalTraining, (self.settings.values_of(self.given), self._interface)

    @property
    def has_store(self) -> bool:
        """Whether `start` will begin a run. It does not in a single process without a launcher.

        It is True if the user has passed a store or named a local one, if there is a launcher or a process group, or if
        this process has already joined the named store.
        """
        name = self._job_store_name
        return name is None or LocalSteps.has_job() or bool(joined(name))

    @property
    def _job_store_name(self) -> str | None:
        """The name of the distributed store to open, or None if the user has passed a store or named a local one."""
        store = self.settings.kvstore
        if isinstance(store, str) and store_name(store).startswith("dist_"):
            return store
        return None

    def own_tensors(self, module: torch.nn.Module) -> set[int]:
        """Return the `id` of each tensor of `module` that `exclude` selects, which the initial broadcast skips."""
        return Exclusion(self.settings.exclude).select(module)

    def start(
        self, framework: Framework, publish: Callable[[LocalRun], None] | None = None, **defaults: object
    ) -> LocalRun | None:
        """Join the job, set up a run of `framework`, and return it at the job's step. Every process calls it.

        The order of the set-up is fixed. Each part may communicate, and a periodic checkpoint numbers its entries in
        the order in which they are registered.

        Args:
            framework: The binding's side of this run.
            publish: Is called with the run before its set-up. That runs code of the script, such as its dataset and its
                checkpoint hooks, which may read `callback.local`.
            **defaults: Settings that depend on the run. They apply unless the user has given them.

        Returns:
            The run, or None, with a warning, in a single process.

        Raises:
            KVStoreError: `LocalSteps` or the framework has refused the run, or a checkpoint cannot be loaded.
        """
        if not self.has_store:
            warn_of_single_process(framework.spec.remedy)
            return None

        # The job's servers serve one `LocalSteps`, so also close one that another callback has left open.
        open_runs = self._open if self._job_store_name is None else _using_job
        while open_runs:
            open_runs.pop().close()

        local = self._join(framework, defaults)
        run = LocalRun(local, framework, self.settings, self._interface, open_runs)
        if publish is not None:
            publish(run)

        try:
            framework.prepare(run)
            framework.share_data(run)
            saved_state = run.framework_state.register()
            framework.resume(run, saved_state)
        except BaseException:
            run.handle.note_exception()  # The process may outlive the exception, while the others wait for it.
            raise
        return run

    def _join(self, framework: Framework, defaults: Mapping[str, object]) -> LocalSteps:
        """Create the `LocalSteps` of a run, which joins the job, and gets its weights."""
        spec = framework.spec
        settings = self.settings.values_of(names_of(Interface.TORCH))
        settings |= {name: value for name, value in defaults.items() if name not in self.given}

        with ExitStack() as stack:
            stack.enter_context(independent_replicas(spec.model))
            # The keys are named after the inner module, so that checkpoints do not depend on the wrappers.
            local = LocalSteps(
                unwrapped(spec.model),
                optimizer=inner_optimizers(framework.optimizers()),
                ddp=spec.ddp or None,  # With None, it refuses a wrapper that the model does not show.
                **settings,
            )

            # The context stays open until the run ends, or is closed here if `LocalSteps` raises.
            spec.cleanup.push(stack.pop_all())
        return local
